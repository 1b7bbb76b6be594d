//! The public label in an owner token.

use std::{env, sync::LazyLock};

use crate::util::{sync::Mutex, sys};

/// An owner's public label: 1 to 64 printable ASCII characters without spaces.
///
/// Labels are interned and never freed, which makes this type `Copy`. A process has only a few: the default
/// label, and any that were set on manager builders.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Label(&'static str);

/// The interned labels.
static LABELS: Mutex<Vec<Label>> = Mutex::new(Vec::new());

/// The host name, sanitised for use in a label.
static HOST: LazyLock<String> = LazyLock::new(|| {
    #[cfg(unix)]
    let from_kernel = Some(rustix::system::uname().nodename().to_string_lossy().into_owned());
    #[cfg(not(unix))]
    let from_kernel = None;
    let from_env = ["HOSTNAME", "COMPUTERNAME"].map(|name| env::var(name).ok());
    let mut found =
        from_kernel.into_iter().chain(from_env.into_iter().flatten()).map(|host| sanitize_label(host.trim()));
    found.find(|host| !host.is_empty()).unwrap_or_else(|| "unknown-host".to_owned())
});

impl Label {
    pub(crate) const MAX_BYTES: usize = 64;

    /// Validates and interns a label.
    ///
    /// # Errors
    /// Returns a message that explains the fix.
    pub(crate) fn new(text: &str) -> Result<Self, String> {
        Self::check(text)?;
        Ok(Self::interned(text))
    }

    /// Validates a label.
    ///
    /// # Errors
    /// Returns a message that explains the fix.
    pub(crate) fn check(text: &str) -> Result<(), String> {
        if text.bytes().all(|byte| byte.is_ascii_graphic()) && (1..=Self::MAX_BYTES).contains(&text.len()) {
            return Ok(());
        }
        Err(format!(
            "invalid `owner` label: use 1 to {} printable ASCII characters without spaces, such as `pod-7`",
            Self::MAX_BYTES
        ))
    }

    /// Returns this process's default label: the host name and process id, such as `web-1:4242`.
    pub(crate) fn of_process() -> Self {
        Self::interned(&default_label(sys::process_id()))
    }

    /// Looks up a label that has already been interned.
    pub(super) fn known(text: &str) -> Option<Self> {
        LABELS.lock().iter().find(|label| label.0 == text).copied()
    }

    pub(crate) fn as_str(self) -> &'static str {
        self.0
    }

    fn interned(text: &str) -> Self {
        // One critical section, so that a simulated schedule has the same steps whether or not the label is new.
        let mut labels = LABELS.lock();
        labels.iter().find(|label| label.0 == text).copied().unwrap_or_else(|| {
            let label = Self(text.to_owned().leak());
            labels.push(label);
            label
        })
    }
}

/// Returns the default label of a process on this host.
#[doc(hidden)]
pub fn default_label(process_id: u32) -> String {
    let process = format!(":{process_id}");
    let host = &HOST[..HOST.len().min(Label::MAX_BYTES - process.len())];
    [host, &process].concat()
}

/// Replaces each character that is not allowed in a label with a hyphen.
fn sanitize_label(text: &str) -> String {
    text.chars().map(|char| if char.is_ascii_graphic() { char } else { '-' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_has_1_to_64_printable_ascii_characters_without_spaces() {
        for label in ["a", "pod-7", "web-1:4242", "!~", &"x".repeat(64)] {
            assert_eq!(Label::new(label).unwrap().as_str(), label);
        }
        for wrong in ["", " ", "a b", "a\n", "caf\u{e9}", "a\u{7f}", &"x".repeat(65)] {
            assert!(Label::new(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_label_of_this_process_is_its_host_and_its_id() {
        let label = Label::of_process();
        assert!(label.as_str().ends_with(&format!(":{}", std::process::id())), "{label:?}");
        assert_eq!(Label::new(label.as_str()).unwrap(), label);
        assert_eq!(sanitize_label("h\u{f6}st 1"), "h-st-1");
    }
}
