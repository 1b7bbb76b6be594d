//! The ACL user of `docs/redis.md` for one server, as existing deployments have it.

/// Returns the manual's `ACL SETUSER` command without `+info`.
///
/// Many deployments created their user from a rule that lacked that permission, so distlock must be safe without `INFO`.
pub(crate) fn without_info() -> &'static str {
    let mut lines = include_str!("../../docs/redis.md").lines();
    let command = lines.find(|line| line.starts_with("ACL SETUSER locks")).expect("the manual's rule");
    command.strip_suffix(" +info").expect("`+info` at the end of the rule")
}
