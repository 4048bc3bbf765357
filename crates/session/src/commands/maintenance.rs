//! CLIENT MAINT_NOTIFICATIONS.

use quorate_keyspace::{CommandError, Reply};
use quorate_resp::Protocol;

use super::Cx;
use crate::node::maintenance::{Notices, enable_announcements};

/// `CLIENT MAINT_NOTIFICATIONS ON | OFF [moving-endpoint-type type]`
pub(crate) fn command(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result<(), CommandError> {
    const NO_PUSHES: CommandError =
        CommandError::fixed("ERR maintenance notifications need RESP3: send HELLO 3 first");
    const NO_TYPE: CommandError = CommandError::fixed(
        "ERR moving-endpoint-type is internal-ip, internal-fqdn, external-ip, external-fqdn or none",
    );
    let is = |at: usize, word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
    let (is_on, has_type) = (is(2, "on"), args.len() == 5 && is(3, "moving-endpoint-type"));
    if !(is_on || is(2, "off")) || !(has_type || args.len() == 3) {
        return Err(CommandError::SYNTAX);
    }
    if has_type
        && !["internal-ip", "internal-fqdn", "external-ip", "external-fqdn", "none"]
            .iter()
            .any(|kind| is(4, kind))
    {
        return Err(NO_TYPE);
    }
    if is_on && cx.connection.protocol.get() != Protocol::Resp3 {
        return Err(NO_PUSHES);
    }
    let (state, wants_address) = (&cx.node.maintenance, !(has_type && is(4, "none")));
    // Skip the current MOVING: the load balancer has just sent this client here, and would do so again.
    let moving = if wants_address { 0 } else { state.moving.get() };
    cx.connection.modes.notices.update(|old| Notices { is_on, wants_address, moving, ..old });
    if is_on && !state.has_listeners.replace(true) {
        tokio::task::spawn_local(enable_announcements(cx.node.clone()));
    }
    reply.ok();
    Ok(())
}
