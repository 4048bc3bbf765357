//! Users of a source. Redis replicates none, so they are asked for.

use anyhow::Context;
use quorate_resp::Value;

use super::line::Line;
use super::meter::say;

/// Makes them all, with the hashes of their passwords, but for the one that imports: that would lock the import out.
pub(super) fn bring(source: &mut Line, target: &mut Line) -> anyhow::Result<()> {
    let (users, me) = (source.call(0, &[b"ACL", b"LIST"])?, target.call(0, &[b"ACL", b"WHOAMI"])?);
    for user in users.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes) {
        let mut words = user.split(|byte| *byte == b' ').skip(1);
        let name = words.next().context("ACL LIST answers no name")?;
        if me.as_bytes() == Some(name) {
            say(format!(
                "user {} imports, and stays as it is: set its password and rules yourself",
                name.escape_ascii()
            ));
            continue;
        }
        // Valkey says so of who may use all databases, as everybody may here.
        let rules = words.filter(|rule| *rule != b"alldbs");
        let line: Vec<&[u8]> = [&b"ACL"[..], b"SETUSER", name, b"reset"].into_iter().chain(rules).collect();
        target.call(0, &line).with_context(|| format!("user {} cannot be made", name.escape_ascii()))?;
    }
    Ok(())
}
