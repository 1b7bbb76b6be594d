//! Parses the value of the `accept_risk` parameter.

use crate::store::risk::Risk;

/// Parses a list of names, such as `eviction,active_active`.
pub(super) fn parse(names: &str) -> Result<Vec<Risk>, String> {
    let risks = names.split(',').map(|name| Risk::ALL.into_iter().find(|risk| risk.name() == name));
    risks.collect::<Option<_>>().ok_or_else(|| {
        let names = Risk::ALL.map(|risk| format!("`{}`", risk.name())).join(", ");
        format!("invalid URL parameter `accept_risk`: expected one or more of {names}, separated by commas")
    })
}
