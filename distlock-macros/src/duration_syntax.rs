//! The duration syntax of URL parameters, CLI flags and the attribute: `30`, `500ms`, `1m 30s`, `1.5 hours`.
//!
//! `distlock-core` and `distlock-macros` cannot depend on each other, so each has a copy of this file.
//! `tests/api/attribute/limits.rs` checks that the copies are identical.

use std::time::Duration;

const SECOND_MS: u64 = 1_000;
const TOO_LARGE: &str = "the value is too large";

/// Parses a number of seconds, or a sequence of numbers with units.
///
/// # Errors
/// Returns what is wrong, as a clause for the caller to embed in a message. The clause never quotes `text`,
/// which could be part of a password in a malformed URL.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    let text = text.trim();
    if text.is_empty() {
        return Err("the value is empty");
    }
    if text.starts_with('-') {
        return Err("a duration cannot be negative");
    }
    if text.contains(',') {
        return Err("commas are not supported (write a fraction as `1.5h`)");
    }
    if text.chars().all(is_in_number) {
        return multiply(text, SECOND_MS).map(Duration::from_millis);
    }
    let (mut rest, mut total_ms) = (text, 0_u64);
    while !rest.is_empty() {
        let (number, after) = split(rest, is_in_number);
        if number.is_empty() {
            return Err("expected a number");
        }
        let (unit, after) = split(after.trim_start(), char::is_alphabetic);
        total_ms = total_ms.checked_add(multiply(number, unit_ms(unit)?)?).ok_or(TOO_LARGE)?;
        rest = after.trim_start();
    }
    Ok(Duration::from_millis(total_ms))
}

fn is_in_number(char: char) -> bool {
    char.is_ascii_digit() || char == '.'
}

/// Returns the length of a unit in milliseconds.
fn unit_ms(unit: &str) -> Result<u64, &'static str> {
    // In systemd and humantime, `M` is a month.
    if unit == "M" {
        return Err("`M` could mean minutes or months");
    }
    match &*unit.to_ascii_lowercase() {
        "ms" | "msec" | "msecs" | "millis" | "millisecond" | "milliseconds" => Ok(1),
        "s" | "sec" | "secs" | "second" | "seconds" => Ok(SECOND_MS),
        "m" | "min" | "mins" | "minute" | "minutes" => Ok(60 * SECOND_MS),
        "h" | "hr" | "hrs" | "hour" | "hours" => Ok(3_600 * SECOND_MS),
        "d" | "day" | "days" => Ok(86_400 * SECOND_MS),
        "w" | "week" | "weeks" => Ok(7 * 86_400 * SECOND_MS),
        "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => {
            Err("months and years have no fixed length")
        }
        "" => Err("a number has no unit"),
        _ => Err("the unit is unknown"),
    }
}

/// Multiplies a decimal number by a unit. Uses integers, because `1.1` has no exact floating-point value.
fn multiply(number: &str, unit_ms: u64) -> Result<u64, &'static str> {
    const TOO_PRECISE: &str = "the value is not a whole number of milliseconds";

    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if fraction.is_empty() || fraction.contains('.') {
        return Err("a decimal point is misplaced");
    }
    let scale = u32::try_from(fraction.len()).ok().and_then(|digits| 10_u128.checked_pow(digits));
    let scale = scale.ok_or(TOO_PRECISE)?;
    let digits = [whole, fraction].concat().parse::<u128>().ok();
    let scaled_ms = digits.and_then(|digits| digits.checked_mul(unit_ms.into())).ok_or(TOO_LARGE)?;
    if !scaled_ms.is_multiple_of(scale) {
        return Err(TOO_PRECISE);
    }
    u64::try_from(scaled_ms / scale).map_err(|_| TOO_LARGE)
}

/// Splits `text` after the longest prefix whose characters match `is_of_kind`.
fn split(text: &str, is_of_kind: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.len() - text.trim_start_matches(is_of_kind).len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_numbers_with_units_are_durations() {
        for (text, ms) in [
            ("30", 30_000),
            ("0", 0),
            ("0.5", 500),
            ("500ms", 500),
            ("2s", 2_000),
            ("1m30s", 90_000),
            ("1m 30s", 90_000),
            (" 1 h ", 3_600_000),
            ("2min", 120_000),
            ("1d2h3m4s5ms", 93_784_005),
            ("30sec", 30_000),
            ("30 seconds", 30_000),
            ("1hr", 3_600_000),
            ("1day", 86_400_000),
            ("1 Hour 5 mins", 3_900_000),
            ("2w", 1_209_600_000),
            ("1.5h", 5_400_000),
            ("1.001s", 1_001),
            (".25s", 250),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn an_invalid_duration_is_rejected_with_its_cause() {
        for (text, cause) in [
            ("", "empty"),
            (" ", "empty"),
            ("s", "expected a number"),
            ("+1", "expected a number"),
            ("-1s", "negative"),
            ("1,5s", "commas"),
            ("1.2.3s", "decimal point"),
            (".", "decimal point"),
            ("1.5ms", "whole number of milliseconds"),
            ("0.0001", "whole number of milliseconds"),
            ("1 year", "no fixed length"),
            ("1M", "minutes or months"),
            ("1s 2", "no unit"),
            ("1:30", "no unit"),
            ("1\u{b5}s", "unit is unknown"),
            ("99999999999999999999", "too large"),
            ("99999999999999999999s", "too large"),
            ("99999999999999999d", "too large"),
            ("18446744073709551615ms 1ms", "too large"),
        ] {
            assert!(parse(text).is_err_and(|error| error.contains(cause)), "{text}: {:?}", parse(text));
        }
    }
}
