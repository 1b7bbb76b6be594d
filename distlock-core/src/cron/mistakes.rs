//! The usual mistakes in a cron string or a zone's name, each with its remedy.

use croner::{CronPattern, errors::CronError};
use jiff::tz::TimeZoneDatabase;

const FIELDS: &str = "a schedule has five fields as in a crontab, such as `0 3 * * *`, or six with the seconds first, and no year";

const VALUES: &str = "use seconds and minutes from 0 to 59, hours from 0 to 23, days from 1 to 31, months from 1 to 12, \
                      weekdays from `SUN` to `SAT`, and steps of at least 1";

/// The weekdays and the months, each in ascending order.
const NAMES: [&str; 19] = [
    "SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT", "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG",
    "SEP", "OCT", "NOV", "DEC",
];

/// Returns the message for a schedule that croner has rejected.
pub(super) fn explain_syntax(text: &str, error: &CronError) -> String {
    let upper = text.to_uppercase();
    let remedy = aws_format(text)
        .or_else(|| long_name(&upper))
        .or_else(|| upper.split([' ', '\t', ',', '/']).find_map(|range| unsupported_range(range.trim())));
    if let Some(remedy) = remedy {
        return format!("invalid cron schedule `{text}`: {remedy}");
    }
    let remedy = if matches!(error, CronError::ComponentError(_)) { VALUES } else { FIELDS };
    format!("invalid cron schedule `{text}` ({error}); {remedy}")
}

/// AWS has six fields too, and needs a `?` as the day or the weekday. Here, those places are the hour and the month.
fn aws_format(text: &str) -> Option<String> {
    let fields: Vec<_> = text.trim().trim_start_matches("cron(").split_whitespace().collect();
    let [minute, hour, day, month, weekday, _year] = fields[..] else { return None };
    // A `?` as the day stays, so that `ambiguity` still rejects AWS's numbers for the weekdays.
    (day == "?" || weekday == "?").then(|| {
        format!(
            "AWS's six fields end with the year, but here six fields start with the seconds; write it with five fields, \
             as `{minute} {hour} {day} {month} {}`",
            weekday.replace('?', "*")
        )
    })
}

fn long_name(text: &str) -> Option<String> {
    text.split(|c: char| !c.is_alphabetic()).find_map(|word| {
        let (name, rest) = word.split_at_checked(3)?;
        // `FRIL` is the last Friday.
        (NAMES.contains(&name) && !matches!(rest, "" | "L"))
            .then(|| format!("a name has three letters; write `{name}` instead of `{word}`"))
    })
}

fn unsupported_range(range: &str) -> Option<String> {
    let (start, end) = range.split_once('-')?;
    if start == "L" {
        return Some(format!(
            "`{range}` is not supported, and has no equivalent; use `L` for the last day of the month, or run the job \
             daily and return early on the other days"
        ));
    }
    let position = |value: &str| value.parse().ok().or_else(|| NAMES.iter().position(|name| *name == value));
    // Sunday can also end a week.
    (position(start)? > position(end)? && end != "SUN").then(|| {
        format!("the range `{range}` must ascend; split it in two, as in `22-23,0-2` or `FRI-SAT,SUN-MON`")
    })
}

/// Explains why a step cannot mean what it says. croner accepts `*/90` minutes, and runs it hourly.
pub(super) fn long_step(pattern: &CronPattern) -> Option<String> {
    let fields = [
        (&pattern.seconds, "seconds", "minute", "`*/2 * * * *` for every two minutes"),
        (&pattern.minutes, "minutes", "hour", "`0 */2 * * *` for every two hours"),
        (&pattern.hours, "hours", "day", "`0 0 * * MON,THU` for twice a week"),
        (&pattern.days, "days", "month", "`0 0 1 */2 *` for every two months"),
        (&pattern.months, "months", "year", "`0 0 1 1 *` for every year"),
    ];
    let (field, unit, cycle, example) =
        fields.into_iter().find(|(field, ..)| field.step > field.max + 1 - field.min)?;
    Some(format!(
        "a step of {} {unit} starts again each {cycle}, so the job would run too often; use a larger unit, as in \
         {example}, or use `spawn_loop` with `once` for any other interval",
        field.step
    ))
}

/// Explains why crontab, Spring and Quartz would run this schedule on different days.
pub(super) fn ambiguity(text: &str) -> Option<&'static str> {
    let fields: Vec<_> = text.split_whitespace().collect();
    let [.., day, _month, weekday] = fields[..] else { return None };
    let is_set = |field| !matches!(field, "*" | "?");
    // The number in `FRI#3` is no weekday.
    let has_number =
        weekday.split(',').any(|days| days.chars().take_while(|&c| c != '#').any(char::is_numeric));
    // Monday is 1 in a crontab and in Spring, but 2 in Quartz, and in the `cron` crate that many Rust schedulers use.
    let is_crontab = fields.len() == 5 && day != "?";
    if is_set(day) && is_set(weekday) && !weekday.starts_with('+') {
        Some(
            "it sets a day of the month and a weekday, of which a crontab needs either to match, and Spring both; \
             remove one, or require both with a `+`, as in `0 9 1-7 * +MON`",
        )
    } else if weekday.contains('/') || (has_number && !is_crontab) {
        Some(
            "schedulers number the weekdays differently; write their names, such as `MON-FRI`, or `FRI#L` for the last Friday",
        )
    } else {
        None
    }
}

/// Returns the message for a zone that this host does not have.
pub(super) fn explain_zone(zone: &str) -> String {
    // The bundled database only tells a missing zone from a misspelled one. Its rules would get no updates from the system.
    if TimeZoneDatabase::bundled().get(zone).is_ok() {
        format!(
            "unknown time zone `{zone}`: this system's time zone database lacks it; for an old name such as `US/Eastern`, \
             install the `tzdata-legacy` package or use the current name, such as `America/New_York`, and otherwise \
             update `tzdata`"
        )
    } else {
        format!("unknown time zone `{zone}`; use a name such as `Europe/London` or `UTC`")
    }
}
