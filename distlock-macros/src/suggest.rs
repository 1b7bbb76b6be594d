//! "Did you mean" suggestions, for typos and for the option names of other lock libraries.

use strsim::osa_distance;

/// Maps our argument names to their equivalents in other libraries. Matching ignores case and underscores.
const OTHER_LIBRARIES: [(&str, &str); 9] = [
    ("ttl", "expire expiry lease leasetime lockatmostfor"),
    ("wait", "timeout waittime retry blocking"),
    ("key", "name resource prefix"),
    ("at_least", "lockatleastfor"),
    ("renew", "watchdog"),
    ("locks", "manager"),
    ("shared", "read reader readers readonly readlock rwlock"),
    ("permits", "semaphore limit concurrency maxconcurrency maxconcurrent slots"),
    ("fenced", "fencing fencingtoken"),
];

/// Returns the name in `known` that the user most likely intended.
pub(crate) fn did_you_mean<'a>(written: &str, known: &[&'a str]) -> Option<&'a str> {
    let plain = written.replace('_', "").to_ascii_lowercase();
    let theirs = OTHER_LIBRARIES.iter().find(|(_, theirs)| theirs.split(' ').any(|name| name == plain));
    if let Some(ours) = theirs.and_then(|(ours, _)| known.iter().find(|name| *name == ours)) {
        return Some(ours);
    }
    let most = if written.len() <= 3 { 1 } else { 2 };
    let distances = known.iter().map(|name| (osa_distance(written, name), *name));
    distances.filter(|(edits, _)| *edits <= most).min_by_key(|(edits, _)| *edits).map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_names_and_names_of_other_libraries_are_understood() {
        let known = ["key", "ttl", "wait", "renew", "at_least", "on_busy"];
        assert_eq!(did_you_mean("tll", &known), Some("ttl"));
        assert_eq!(did_you_mean("wiat", &known), Some("wait"));
        assert_eq!(did_you_mean("kye", &known), Some("key"));
        assert_eq!(did_you_mean("lockAtMostFor", &known), Some("ttl"));
        assert_eq!(did_you_mean("lock_at_least_for", &known), Some("at_least"));
        assert_eq!(did_you_mean("timeout", &known), Some("wait"));
        assert_eq!(did_you_mean("zebra", &known), None);
    }

    #[test]
    fn other_names_for_a_kind_of_lock_are_understood() {
        let known = ["renew", "permits", "shared"];
        assert_eq!(did_you_mean("read", &known), Some("shared"));
        assert_eq!(did_you_mean("read_only", &known), Some("shared"));
        assert_eq!(did_you_mean("concurrency", &known), Some("permits"));
    }

    #[test]
    fn a_synonym_of_an_unknown_name_falls_back_to_spelling() {
        assert_eq!(did_you_mean("name", &["names", "order"]), Some("names"));
    }

    #[test]
    fn the_nearest_name_is_suggested() {
        assert_eq!(did_you_mean("orders", &["order_", "border", "order"]), Some("order_"));
    }
}
