//! `distlock jobs`: lists the scheduled jobs.

use std::{array, collections::BTreeSet};

use distlock_core::Holder;
use jiff::Timestamp;
use unicode_width::UnicodeWidthStr;

use super::job::{Job, Listing, find_keys};
use crate::{
    args::JobsOptions,
    failure::Failure,
    holder_text::{format_age, format_holder},
    key_text::shown_key,
    output,
    server::Servers,
    text::{Table, format_duration, terminal_width, wrap},
};

/// The width of the table if standard output is not a terminal.
const DEFAULT_WIDTH: usize = 80;
const GAP: usize = 2;

/// A line of the table: the job's column, and one cell for each time.
type Line = (String, [String; 3]);

/// Lists the jobs whose key has the prefix.
pub(crate) async fn run(servers: &Servers, options: &JobsOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let mut keys = BTreeSet::new();
    let scanned = find_keys(&manager, &options.prefix, &mut keys).await;
    let Listing { jobs, error } = Listing::read(&manager, &keys).await?;
    if options.json {
        for job in &jobs {
            output::print(&format!("{}\n", job.to_json()))?;
        }
    } else if !jobs.is_empty() {
        output::print(&render(&jobs, terminal_width().unwrap_or(DEFAULT_WIDTH)))?;
    }
    // A damaged record or a denied key must not hide the other jobs, so the errors come last.
    if let Some(error) = scanned.err().or(error) {
        return Err(error.into());
    }
    if jobs.is_empty() {
        output::hint(&format!(
            "no scheduled jobs{}; if your service has a namespace, set `?namespace=..` in the URL",
            output::with_prefix(&options.prefix)
        ));
        output::hint_if_pattern(&options.prefix);
    }
    Ok(0)
}

/// Renders two lines for each job, and a third for its holder. One line would need about 150 columns.
fn render(jobs: &[Job], width: usize) -> String {
    let header = ("JOB".to_owned(), ["FINISHED", "DUE", "LAST SEEN"].map(str::to_owned));
    let rows: Vec<_> = jobs.iter().map(lines_of).collect();
    let lines = || rows.iter().flatten().chain([&header]);
    let times: [_; 3] = array::from_fn(|at| lines().map(|line| line.1[at].width()).max().unwrap_or(0));
    let room = width.saturating_sub(times.iter().map(|time| time + GAP).sum());
    if rows.iter().any(|[_, (state, _)]| state.width() > room) {
        return render_blocks(jobs, rows, width);
    }
    let first = lines().map(|line| line.0.width()).filter(|first| *first <= room).max().unwrap_or(0);

    let render_line = |(name, cells): &Line| {
        // An overlong key gets separate lines.
        let (mut lines, name) =
            if name.width() > first { (wrap(name, width), "") } else { (Vec::new(), &**name) };
        let mut line = String::new();
        for (cell, width) in [(name, first)].into_iter().chain(cells.iter().map(String::as_str).zip(times)) {
            line += cell;
            line += &" ".repeat(width + GAP - cell.width());
        }
        lines.push(line.trim_end().to_owned());
        lines
    };
    let mut text = render_line(&header);
    for (job, row) in jobs.iter().zip(&rows) {
        text.extend(row.iter().flat_map(render_line));
        if let Some(holder) = &job.holder {
            let held = format!("held by {}", format_holder_and_age(holder));
            text.extend(wrap(&held, width.saturating_sub(GAP)).iter().map(|line| format!("  {line}")));
        }
    }
    text.join("\n") + "\n"
}

/// Renders one line for each value, for a terminal that is too narrow for the table.
fn render_blocks(jobs: &[Job], rows: Vec<[Line; 2]>, width: usize) -> String {
    let rows = jobs.iter().zip(rows).map(|(job, [(key, times), (state, distances)])| {
        let times = times.iter().zip(distances).map(|(time, distance)| format!("{time} {distance}"));
        let holder = job.holder.as_ref().map_or_else(|| "-".to_owned(), format_holder_and_age);
        [key, state].into_iter().chain(times).chain([holder]).map(|cell| cell.trim().to_owned()).collect()
    });
    Table { columns: &["JOB", "STATE", "FINISHED", "DUE", "LAST SEEN", "HOLDER"], rows: rows.collect() }
        .in_blocks(width)
}

fn format_holder_and_age(holder: &Holder) -> String {
    let name = format_holder(holder);
    if holder.since.is_some() { format!("{name} for {}", format_age(holder)) } else { name }
}

/// Returns the job's key with its times, and its state with their distances from now.
fn lines_of(job: &Job) -> [Line; 2] {
    let (times, state) = (job.times(), job.state.name());
    let state = if job.state.needs_attention() { state.to_uppercase() } else { state.to_owned() };
    let distances = times.each_ref().map(|time| time.as_ref().map(|time| format_distance(time.0)));
    [
        (shown_key(&job.key), times.map(|time| time.map_or_else(|| "-".to_owned(), |(_, text)| text))),
        (format!("  {state}"), distances.map(Option::unwrap_or_default)),
    ]
}

/// Formats how far away a time is, by this host's clock.
fn format_distance(time: Timestamp) -> String {
    let ahead = Timestamp::now().duration_until(time);
    let distance = format_duration(ahead.unsigned_abs());
    if ahead.is_positive() { format!("in {distance}") } else { format!("{distance} ago") }
}
