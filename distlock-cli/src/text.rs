//! Text output: escaping of untrusted strings, durations, and tables that fit the terminal.

use std::{
    io::{self, IsTerminal},
    time::{Duration, SystemTime},
};

use icu_properties::props::{
    BinaryProperty, DefaultIgnorableCodePoint, EnumeratedProperty, GeneralCategory, GeneralCategoryGroup,
};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// The narrowest column that is still useful.
const MIN_COLUMN_WIDTH: usize = 10;

/// Marks truncated text. It is one column wide.
pub(crate) const ELLIPSIS: &str = "\u{2026}";

/// Escapes the characters in an untrusted string that a terminal would interpret or could not display. For a key, use
/// `shown_key`.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for char in text.chars() {
        if is_unprintable(char) {
            shown.extend(char.escape_unicode());
        } else {
            shown.push(char);
        }
    }
    shown
}

/// Returns `true` for a control character, and for one that is drawn as nothing, as a space or as a placeholder box.
pub(crate) fn is_unprintable(char: char) -> bool {
    const BLANK_BRAILLE_PATTERN: char = '\u{2800}';
    if char.is_ascii() {
        return char.is_control();
    }
    GeneralCategoryGroup::Other.contains(GeneralCategory::for_char(char))
        || DefaultIgnorableCodePoint::for_char(char)
        || char.is_whitespace()
        || char == BLANK_BRAILLE_PATTERN
}

/// Formats a duration with one or two units: `250ms`, `2.5s`, `4m 10s`, `3h 5m`, `2d 4h`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{}ms", duration.as_millis()),
        1..10 => format!("{seconds}.{}s", duration.subsec_millis() / 100),
        10..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h {}m", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

/// Returns the time elapsed since `since`, by this host's clock.
pub(crate) fn age(since: SystemTime) -> Duration {
    SystemTime::now().duration_since(since).unwrap_or_default()
}

/// Returns the terminal width, or `None` if standard output is not a terminal.
pub(crate) fn terminal_width() -> Option<usize> {
    if !io::stdout().is_terminal() {
        return None;
    }
    let (columns, _) = crossterm::terminal::size().ok()?;
    Some(usize::from(columns)).filter(|columns| *columns > 0)
}

/// Truncates `text` to `width` columns, with an ellipsis at the end if it was longer.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let (mut shown, mut used) = (String::new(), 0);
    for char in text.chars() {
        let columns = char.width().unwrap_or_default();
        if used + columns >= width {
            break;
        }
        used += columns;
        shown.push(char);
    }
    if width > 0 {
        shown.push_str(ELLIPSIS);
    }
    shown
}

/// Truncates `text` to `width` columns by removing the middle, because keys often differ only at the end.
pub(crate) fn truncate_middle(text: &str, width: usize) -> String {
    if text.width() <= width || width < MIN_COLUMN_WIDTH {
        return truncate(text, width);
    }
    let tail_width = width / 2;
    let mut columns_to_skip = text.width() - tail_width;
    let tail = text.chars().skip_while(|char| {
        let is_skipped = columns_to_skip > 0;
        columns_to_skip = columns_to_skip.saturating_sub(char.width().unwrap_or_default());
        is_skipped
    });
    truncate(text, width - tail_width) + &tail.collect::<String>()
}

/// Wraps `text` into lines of at most `width` columns, at word boundaries where possible.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let width = width.max(1);
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let last = lines.last_mut().expect("there is a line");
        if !last.is_empty() && last.width() + 1 + word.width() <= width {
            last.push(' ');
            last.push_str(word);
            continue;
        }
        if !last.is_empty() {
            lines.push(String::new());
        }
        for char in word.chars() {
            let last = lines.last_mut().expect("there is a line");
            if !last.is_empty() && last.width() + char.width().unwrap_or_default() > width {
                lines.push(char.to_string());
            } else {
                last.push(char);
            }
        }
    }
    lines
}

/// A text table with column headers.
pub(crate) struct Table<'a> {
    pub(crate) columns: &'a [&'a str],
    pub(crate) rows: Vec<Vec<String>>,
}

impl Table<'_> {
    /// Renders the table in at most `width` columns, if there is a limit.
    ///
    /// The last column is word-wrapped, and an overlong first cell gets separate lines. If the table still
    /// does not fit, each row is rendered as a block of `NAME: value` lines.
    pub(crate) fn render(&self, width: Option<usize>, with_header: bool) -> String {
        let widest = |at: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(at)).map(|cell| cell.width());
            cells.chain([self.columns[at].width()]).max().unwrap_or_default()
        };
        let last = self.columns.len() - 1;
        let mut widths: Vec<_> = (0..last).map(widest).collect();
        let before_last: usize = widths.iter().map(|width| width + 2).sum();
        let room = match width {
            None => usize::MAX,
            Some(width) => {
                // The last column can wrap, so only part of its width is needed. The first column gives up
                // the excess, unless that makes it too narrow.
                let needed = before_last + widest(last).min(3 * MIN_COLUMN_WIDTH);
                let excess = needed.saturating_sub(width);
                if excess > 0 && widths[0] < excess + 2 * MIN_COLUMN_WIDTH {
                    return self.in_blocks(width);
                }
                widths[0] -= excess;
                width + excess - before_last
            }
        };
        let mut text = String::new();
        if with_header {
            Self::push_row(
                &mut text,
                &widths,
                &self.columns.iter().map(|&name| name.to_owned()).collect::<Vec<_>>(),
                room,
            );
        }
        for row in &self.rows {
            if row[0].width() <= widths[0] {
                Self::push_row(&mut text, &widths, row, room);
                continue;
            }
            for line in wrap(&row[0], width.unwrap_or(usize::MAX)) {
                text.push_str(&line);
                text.push('\n');
            }
            let rest = [&[String::new()], &row[1..]].concat();
            Self::push_row(&mut text, &widths, &rest, room);
        }
        text
    }

    fn push_row(text: &mut String, widths: &[usize], row: &[String], room: usize) {
        for (line, part) in wrap(&row[widths.len()], room).iter().enumerate() {
            let mut whole = String::new();
            for (cell, width) in row.iter().zip(widths) {
                let cell = if line == 0 { &**cell } else { "" };
                whole.push_str(cell);
                whole.extend(std::iter::repeat_n(' ', width + 2 - cell.width()));
            }
            whole.push_str(part);
            text.push_str(whole.trim_end());
            text.push('\n');
        }
    }

    /// Renders each row as a block of `NAME: value` lines.
    pub(crate) fn in_blocks(&self, width: usize) -> String {
        let mut text = String::new();
        for (at, row) in self.rows.iter().enumerate() {
            if at > 0 {
                text.push('\n');
            }
            for (name, cell) in self.columns.iter().zip(row) {
                for line in wrap(&format!("{name}: {cell}"), width) {
                    text.push_str(&line);
                    text.push('\n');
                }
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_terminal_would_obey_is_escaped() {
        assert_eq!(printable("order:42 \u{fc}"), "order:42 \u{fc}");
        assert_eq!(printable("a\x1b[2Jb\n\u{202e}"), "a\\u{1b}[2Jb\\u{a}\\u{202e}");
    }

    #[test]
    fn durations_have_two_units_at_most() {
        for (ms, text) in [
            (0, "0ms"),
            (999, "999ms"),
            (1_999, "1.9s"),
            (59_999, "59s"),
            (250_000, "4m 10s"),
            (11_100_000, "3h 5m"),
            (187_200_000, "2d 4h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
        assert!(format_duration(Duration::MAX).ends_with('h'));
    }

    fn table() -> Table<'static> {
        let rows = [["order:42", "web-1:4242", "a long text of several words"], ["a", "b", ""]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec()).to_vec();
        Table { columns: &["KEY", "HOLDER", "NOTE"], rows }
    }

    #[test]
    fn a_table_fits_every_width() {
        assert_eq!(
            table().render(None, true),
            "KEY       HOLDER      NOTE\norder:42  web-1:4242  a long text of several words\na         b\n"
        );
        for width in 1..80 {
            let text = table().render(Some(width), true);
            assert!(text.lines().all(|line| line.width() <= width), "{width}:\n{text}");
            let letters = |text: &str| text.chars().filter(|char| char.is_alphanumeric()).count();
            assert!(letters(&text) >= letters("order:42web-1:4242alongtextofseveralwords"), "{text}");
        }
        assert!(Table { rows: Vec::new(), ..table() }.render(Some(1), true).is_empty());
    }

    #[test]
    fn one_long_key_leaves_the_table_as_it_is() {
        let long = "a".repeat(100);
        let rows =
            [["order:42", "web-1:4242", "0"], [&long, "b", "1"]].map(|row| row.map(str::to_owned).to_vec());
        let text =
            Table { columns: &["KEY", "HOLDER", "WAITING"], rows: rows.to_vec() }.render(Some(60), true);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 5, "{text}");
        assert_eq!(lines[1].split_whitespace().collect::<Vec<_>>(), ["order:42", "web-1:4242", "0"]);
        assert_eq!([lines[2], lines[3]].concat(), long);
        assert_eq!(
            (lines[4].find('b'), lines[4].find('1')),
            (lines[0].find("HOLDER"), lines[0].find("WAITING"))
        );
    }

    #[test]
    fn a_text_is_cut_to_its_width() {
        assert_eq!(truncate("order:42", 8), "order:42");
        assert_eq!(truncate("order:42", 6), format!("order{ELLIPSIS}"));
        assert_eq!(truncate("order:42", 1), ELLIPSIS);
        assert_eq!(truncate("order:42", 0), "");
        assert_eq!(truncate_middle("tenant:7:order:42", 17), "tenant:7:order:42");
        assert_eq!(truncate_middle("tenant:7:order:42", 11), format!("tenan{ELLIPSIS}er:42"));
        for width in 0..30 {
            assert!(truncate_middle("\u{4e2d}\u{6587} tenant:7 \u{4e2d}\u{6587}", width).width() <= width);
        }
    }
}
