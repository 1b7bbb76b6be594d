//! The ACL user of `docs/redis.md` for one server, without its optional permission.

/// Returns the manual's `ACL SETUSER` command without `+info`.
///
/// The manual allows a user without that permission, so distlock must be safe without `INFO`.
pub(crate) fn without_info() -> &'static str {
    let mut lines = include_str!("../../docs/redis.md").lines();
    let command = lines.find(|line| line.starts_with("ACL SETUSER locks")).expect("the manual's rule");
    command.strip_suffix(" +info").expect("`+info` at the end of the rule")
}
