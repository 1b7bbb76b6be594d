//! The ACL user of `docs/redis-security.md` for one server, without its optional permissions.

/// Returns the manual's `ACL SETUSER` command without `+info` and `+wait`.
///
/// The manual allows a user without them on a server without replicas.
pub(crate) fn without_info() -> &'static str {
    let mut lines = include_str!("../../docs/redis-security.md").lines();
    let command = lines.find(|line| line.starts_with("ACL SETUSER locks")).expect("the manual's rule");
    command.strip_suffix(" +info +wait").expect("`+info +wait` at the end of the rule")
}
