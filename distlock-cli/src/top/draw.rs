//! Draws a view in a terminal of any size.

use ratatui::{
    Frame,
    style::{Color, Modifier, Style},
    text::{Line, Span},
    widgets::Paragraph,
};
use unicode_width::UnicodeWidthStr;

use crate::{
    holder_text::{format_age, format_label, format_lease, format_started, format_waiters},
    key_text::shown_key,
    text::{ELLIPSIS, format_duration, printable, truncate, truncate_middle, wrap},
    watch::{Row, Subject, View},
};

/// Narrower terminals show only keys, leases and waiters.
const NARROW_WIDTH: usize = 60;
/// Terminals with fewer rows omit the blank line below the summary.
const LOW_HEIGHT: usize = 8;
/// Longer keys may be truncated.
const LONG_KEY_WIDTH: usize = 40;
/// The width of the lease bar.
const BAR_WIDTH: usize = 10;
/// The filled and empty segments of the lease bar.
const BAR_FULL: &str = "\u{2501}";
const BAR_EMPTY: &str = "\u{2500}";
/// The widths of the fixed columns in the wide layout.
const AGE_WIDTH: usize = 8;
const LEASE_WIDTH: usize = 8;
const WAITING_WIDTH: usize = 11;
/// The widths of the fixed columns for completion records.
const STARTED_WIDTH: usize = 13;
const EXPIRES_WIDTH: usize = 10;
/// The widths of the fixed columns in the narrow layout.
const NARROW_LEASE_WIDTH: usize = 7;
const NARROW_WAITING_WIDTH: usize = 4;
/// The space after the key, the holder and the lease bar.
const GAP: usize = 2;

/// The state that is kept between frames.
#[derive(Default)]
pub(super) struct Renderer {
    /// The servers and the key prefix.
    title: String,
    /// The scroll offset.
    pub(super) first_row: usize,
    /// The widest key and holder so far. Columns only grow, so that the layout does not jump between frames.
    key: usize,
    holder: usize,
}

impl Renderer {
    pub(super) fn new(title: String) -> Self {
        Self { title, ..Self::default() }
    }

    /// Draws a frame. `view` is `None` until the first scan has finished.
    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, view: Option<&View>) {
        let area = frame.area();
        let lines = self.lines(view, usize::from(area.width), usize::from(area.height));
        frame.render_widget(Paragraph::new(lines), area);
    }

    fn lines(&mut self, view: Option<&View>, width: usize, height: usize) -> Vec<Line<'static>> {
        let Some(view) = view else { return vec![Line::from(truncate("loading...", width))] };
        if let Some(error) = &view.error {
            return failure(error, width, height);
        }
        let mut lines = self.summary(view, width);
        // In a small terminal, the locks take priority over the summary.
        lines.truncate(height / 4);
        if height >= LOW_HEIGHT && lines.len() == 1 {
            lines.push(Line::default());
        }
        let columns = self.columns(view, width);
        lines.push(Line::styled(columns.header(), Style::new().add_modifier(Modifier::BOLD)));
        let room = height.saturating_sub(lines.len() + 1);
        // The list may have shrunk since the user scrolled.
        self.first_row = self.first_row.min(view.rows.len().saturating_sub(room));
        lines.extend(view.rows.iter().skip(self.first_row).take(room).map(|row| columns.row(row)));
        if view.rows.is_empty() && room > 0 {
            let is_locks = view.subject == Subject::Locks;
            lines.push(dim(if is_locks { "no locks are held" } else { "no completion records" }, width));
        }
        lines.resize(height.saturating_sub(1).max(lines.len()), Line::default());
        let last = view.rows.len().min(self.first_row + room);
        let keys = match view.subject {
            _ if width < NARROW_WIDTH => "q quits",
            Subject::Locks => "d shows completion records, q quits",
            Subject::Records => "d shows locks, q quits",
        };
        let help = if last - self.first_row < view.matches {
            let shown = format!("{}\u{2013}{last} of {}", self.first_row + 1, view.matches);
            let scroll = if width < NARROW_WIDTH { "" } else { "arrows scroll, " };
            format!("{shown} \u{b7} {scroll}{keys}")
        } else {
            keys.to_owned()
        };
        lines.push(dim(&help, width));
        lines
    }

    /// Renders the totals, on one line with the title if they fit.
    fn summary(&self, view: &View, width: usize) -> Vec<Line<'static>> {
        let stats = match view.subject {
            Subject::Locks => vec![
                ("holders", view.holders.to_string()),
                ("waiters", view.waiters.to_string()),
                ("hand-overs/s", format!("{:.1}", view.hand_overs_per_second)),
                ("longest wait", view.longest_wait.map_or_else(|| "-".to_owned(), format_duration)),
            ],
            Subject::Records => vec![("completion records", view.records.to_string())],
        };
        let whole: usize = stats.iter().map(|(name, value)| name.width() + value.width() + 4).sum();
        if whole > width + 3 {
            return stats
                .into_iter()
                .map(|(name, value)| Line::from(truncate(&format!("{name} {value}"), width)))
                .collect();
        }
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let mut spans: Vec<_> = stats
            .into_iter()
            .flat_map(|(name, value)| {
                [Span::raw(format!("{name} ")), Span::styled(value, bold), Span::raw("   ")]
            })
            .collect();
        let title = truncate(&printable(&self.title), width.saturating_sub(whole));
        if title.width() >= MIN_TITLE_WIDTH.min(self.title.width()) {
            spans.push(Span::raw(" ".repeat(width - whole - title.width())));
            spans.push(Span::styled(title, Style::new().add_modifier(Modifier::DIM)));
        }
        vec![Line::from(spans)]
    }

    fn columns(&mut self, view: &View, width: usize) -> Columns {
        let widest =
            |cell: fn(&Row) -> String| view.rows.iter().map(|row| cell(row).width()).max().unwrap_or(0);
        self.key = self.key.max(widest(|row| shown_key(row.lock.key())));
        let (heading, widest_holder) = match view.subject {
            Subject::Locks => ("HOLDER", widest(|row| row.lock.format_holders())),
            Subject::Records => ("COMPLETED BY", widest(|row| format_label(row.lock.first()))),
        };
        self.holder = self.holder.max(widest_holder);
        let is_narrow = width < NARROW_WIDTH;
        let fixed = match (view.subject, is_narrow) {
            (Subject::Locks, true) => NARROW_LEASE_WIDTH + NARROW_WAITING_WIDTH,
            (Subject::Locks, false) => AGE_WIDTH + LEASE_WIDTH + BAR_WIDTH + GAP + WAITING_WIDTH,
            (Subject::Records, true) => EXPIRES_WIDTH,
            (Subject::Records, false) => STARTED_WIDTH + EXPIRES_WIDTH,
        };
        let free = width.saturating_sub(fixed);
        // The holders get at least half of the free width, and more if the keys are short.
        let holder_limit = (free / 2).max(free.saturating_sub(self.key.max("KEY".len()) + 2 * GAP));
        let holder = if is_narrow { 0 } else { self.holder.min(holder_limit).max(heading.len()) + GAP };
        // One long key must not push the other columns off the screen.
        let key_limit = free.saturating_sub(holder).min(LONG_KEY_WIDTH.max(width / 2));
        let key = (self.key.max("KEY".len()) + GAP).min(key_limit);
        Columns { subject: view.subject, key, holder, is_narrow }
    }
}

/// The title is hidden rather than truncated to less than this.
const MIN_TITLE_WIDTH: usize = 12;

/// Renders a scan error. It replaces the whole view, because the totals are unknown.
fn failure(error: &str, width: usize, height: usize) -> Vec<Line<'static>> {
    let room = height.saturating_sub(1);
    let mut text = wrap(&printable(error), width);
    let is_truncated = text.len() > room;
    text.truncate(room);
    if let Some(last) = text.last_mut().filter(|_| is_truncated) {
        *last = truncate(&format!("{last} {ELLIPSIS}"), width);
    }
    text.resize(room, String::new());
    let red = Style::new().fg(Color::Red);
    let mut lines: Vec<_> = text.into_iter().map(|line| Line::styled(line, red)).collect();
    lines.push(dim("q quits", width));
    lines
}

/// Renders a dimmed line.
fn dim(text: &str, width: usize) -> Line<'static> {
    Line::styled(truncate(text, width), Style::new().add_modifier(Modifier::DIM))
}

/// The widths of the variable columns.
struct Columns {
    subject: Subject,
    key: usize,
    /// Zero in a narrow terminal.
    holder: usize,
    is_narrow: bool,
}

impl Columns {
    fn header(&self) -> String {
        let mut header = cell("KEY", self.key);
        if self.subject == Subject::Records {
            return header + &self.record_cells("COMPLETED BY", "STARTED", "EXPIRES IN");
        }
        if self.is_narrow {
            return header + &cell("LEASE", NARROW_LEASE_WIDTH) + "WAIT";
        }
        header += &cell("HOLDER", self.holder);
        header += &cell("FOR", AGE_WIDTH);
        header + &cell("LEASE", LEASE_WIDTH + BAR_WIDTH + GAP) + "WAITING"
    }

    /// Renders the cells that follow the key of a completion record.
    fn record_cells(&self, label: &str, started: &str, expires: &str) -> String {
        if self.is_narrow {
            return expires.to_owned();
        }
        cell(label, self.holder) + &cell(started, STARTED_WIDTH) + expires
    }

    fn row(&self, row: &Row) -> Line<'static> {
        let (lock, first, lease) = (&row.lock, row.lock.first(), row.lock.next_to_expire());
        let gap = if self.is_narrow { 1 } else { GAP };
        let key = truncate_middle(&shown_key(lock.key()), self.key.saturating_sub(gap));
        let mut spans = vec![Span::raw(cell(&key, self.key))];
        if self.subject == Subject::Records {
            let cells = self.record_cells(&format_label(first), &format_started(first), &format_lease(first));
            spans.push(Span::raw(cells));
            return Line::from(spans);
        }
        if self.is_narrow {
            spans.push(Span::raw(cell(&format_lease(lease), NARROW_LEASE_WIDTH)));
        } else {
            spans.push(Span::raw(cell(&lock.format_holders(), self.holder)));
            spans.push(Span::raw(cell(&format_age(lock.oldest()), AGE_WIDTH)));
            spans.push(Span::raw(cell(&format_lease(lease), LEASE_WIDTH)));
            spans.extend(bar(lease.remaining.map(|_| row.fraction_left())));
        }
        let style = match first.waiters {
            Some(1..) => Style::new().fg(Color::Yellow).add_modifier(Modifier::BOLD),
            _ => Style::new().add_modifier(Modifier::DIM),
        };
        spans.push(Span::styled(format_waiters(first), style));
        Line::from(spans)
    }
}

/// Pads or truncates `text` to `width` columns, including at least one trailing space.
fn cell(text: &str, width: usize) -> String {
    let text = truncate(text, width.saturating_sub(1));
    let space = width.saturating_sub(text.width());
    text + &" ".repeat(space)
}

/// Renders the remaining fraction of a lease, or blanks if the key has no TTL.
fn bar(fraction: Option<f64>) -> [Span<'static>; 2] {
    let Some(fraction) = fraction else { return [Span::raw(" ".repeat(BAR_WIDTH)), Span::raw("  ")] };
    // Counting avoids a cast from a float.
    let filled = (1_u32..=10).filter(|tenth| f64::from(*tenth) <= fraction * 10.0 + 0.5).count();
    let colour = if fraction < 0.34 { Color::Red } else { Color::Green };
    [
        Span::styled(BAR_FULL.repeat(filled), Style::new().fg(colour)),
        Span::styled(BAR_EMPTY.repeat(BAR_WIDTH - filled) + "  ", Style::new().add_modifier(Modifier::DIM)),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use distlock_core::Holder;
    use ratatui::{Terminal, backend::TestBackend};

    use super::*;
    use crate::locks::Lock;

    fn view() -> View {
        let holder = |key: &str| {
            let holder = Holder::stored(key, b"x").with_remaining(Some(Duration::from_secs(5)));
            Row { lock: Lock::new(holder.with_waiters(Some(2))), ttl: Some(Duration::from_secs(10)) }
        };
        let rows =
            ["order:42", "a key that is much longer than the terminal is wide, \u{4e2d}\u{6587}", "\x1b[2J"];
        let rows: Vec<_> = rows.into_iter().map(holder).collect();
        View { holders: rows.len(), matches: rows.len(), rows, waiters: 6, ..View::default() }
    }

    /// Returns a renderer that is scrolled down by one row.
    fn renderer() -> Renderer {
        Renderer { first_row: 1, ..Renderer::new("redis.internal".to_owned()) }
    }

    fn failed(error: &str) -> View {
        View { error: Some(error.to_owned()), ..View::default() }
    }

    #[test]
    fn a_view_is_drawn_in_a_terminal_of_any_size() {
        for width in (0..90).chain([200]) {
            for height in [0, 1, 2, 3, 5, 8, 24] {
                let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
                for view in [
                    None,
                    Some(&View::default()),
                    Some(&view()),
                    Some(&View { subject: Subject::Records, ..view() }),
                    Some(&failed("the server \u{4e2d} has gone")),
                ] {
                    terminal.draw(|frame| renderer().draw(frame, view)).unwrap();
                }
            }
        }
    }

    #[test]
    fn a_narrow_terminal_shows_the_key_the_lease_and_the_waiters() {
        let lines: Vec<_> = renderer().lines(Some(&view()), 20, 24).iter().map(ToString::to_string).collect();
        assert!(lines.iter().any(|line| line.starts_with("order") && line.contains("5.0s")), "{lines:?}");
        assert!(lines.iter().all(|line| line.width() <= 20), "{lines:?}");
    }

    #[test]
    fn a_failure_is_shown_whole_where_there_is_room() {
        let text = "lock store error: the server denies SCAN; add `+scan` to the user's ACL";
        let shown = |height| {
            let lines = renderer().lines(Some(&failed(text)), 20, height);
            lines.iter().map(|line| line.to_string().trim_end().to_owned()).collect::<Vec<_>>()
        };
        let whole = shown(10);
        assert!(whole.join(" ").starts_with(text), "{whole:?}");
        assert!(!whole.iter().any(|line| line.contains("holders")), "{whole:?}");
        let truncated = format!("the server denies {ELLIPSIS}");
        assert_eq!(shown(3), ["lock store error:", &truncated, "q quits"]);
        assert!(shown(3).iter().all(|line| line.width() <= 20));
    }
}
