//! `QUORATE REGION CONFLICTS`.

use std::rc::Rc;

use quorate_keyspace::command::lookup;
use quorate_keyspace::glob::Glob;
use quorate_keyspace::regions::{ConflictReport, LostValue, NO_GROUP};
use quorate_keyspace::{CommandError, Keyspace, Reply};
use quorate_replica::ArchivedConflicts;

use super::count;
use crate::connection::Connection;
use crate::node::Node;

/// The default and the highest COUNT of CONFLICTS.
const CONFLICTS: (u64, u64) = (100, 10_000);
/// A reply takes no further segment of the archive beyond this size.
const REPLY_BYTES: usize = 16 << 20;

/// `CONFLICTS [FROM id] [MATCH pattern] [COUNT count]`. A user sees the conflicts of the keys that it may
/// GET.
pub(super) async fn conflicts(
    node: &Node,
    connection: &Rc<Connection>,
    options: &[Vec<u8>],
) -> Result<Vec<ConflictReport>, CommandError> {
    let ((pairs, rest), mut from, mut pattern, mut most) =
        (options.as_chunks(), None, b"*".to_vec(), CONFLICTS.0);
    for [option, value] in pairs {
        match &option.to_ascii_lowercase()[..] {
            b"from" => from = Some(count(value)?.max(1)),
            b"match" => pattern.clone_from(value),
            b"count" => most = count(value)?.min(CONFLICTS.1),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let (users, user, get) = (
        node.access.users(),
        connection.auth.user.get(),
        lookup(b"get").expect("GET is in the command table"),
    );
    let (mut found, mut archived) = (Vec::new(), None::<ArchivedConflicts>);
    let mut bytes = 0;
    loop {
        let (users, pattern, left) = (users.clone(), pattern.clone(), most as usize - found.len());
        let (id, next) = (from.unwrap_or(0), archived.as_ref().map(|segment| segment.last + 1));
        let segment = archived.take();
        let list = move |k: &Keyspace| {
            k.regions().ok_or(NO_GROUP)?;
            let glob = Glob::new(&pattern);
            let is_wanted = |key: &[u8]| {
                glob.matches(key).unwrap_or(false) && users.check(user, get, &[b"GET", key]).is_ok()
            };
            match segment {
                Some(it) => {
                    k.archived_conflicts((it.first, &it.records), id..=it.last, left, is_wanted).map(Ok)
                }
                None => Ok(k.conflicts(from, left, is_wanted)),
            }
        };
        match node.replica.with_keyspace_on_executor(list).await? {
            Ok(more) => {
                bytes += more.iter().map(ConflictReport::bytes).sum::<usize>();
                found.extend(more);
                if next.is_none() || found.len() as u64 == most || bytes > REPLY_BYTES {
                    return Ok(found);
                }
                from = next;
            }
            Err(listed) => match node.conflict_archive.read(id).await {
                Some(segment) => {
                    archived = Some(ArchivedConflicts { last: segment.last.min(listed - 1), ..segment })
                }
                // The client learns of the gap with its next request.
                None if !found.is_empty() => return Ok(found),
                None => {
                    let next = node.conflict_archive.next_after(id).map_or(listed, |next| next.min(listed));
                    return Err(CommandError::new(format!(
                        "LOST the oldest conflict that is retained has the ID {next}"
                    )));
                }
            },
        }
    }
}

pub(super) fn reply_conflicts(conflicts: &[ConflictReport], reply: &mut Reply<'_>) {
    reply.array(conflicts.len());
    for conflict in conflicts {
        let (loser, winner) = (&conflict.loser, conflict.winner.as_ref());
        let (value, dump) = match &conflict.value {
            LostValue::None => (None, None),
            LostValue::Text(bytes) => (Some(&bytes[..]), None),
            LostValue::Dump(bytes) => (None, Some(&bytes[..])),
        };
        let text = |reply: &mut Reply<'_>, name: &str, bytes: Option<&[u8]>| {
            reply.bulk(name.as_bytes());
            match bytes {
                Some(bytes) => reply.bulk(bytes),
                None => reply.null(),
            }
        };
        let number = |reply: &mut Reply<'_>, name: &str, number: u64| {
            reply.bulk(name.as_bytes());
            reply.int(number as i64);
        };
        let line = |reply: &mut Reply<'_>, name: &str, words: &[Vec<u8>]| {
            reply.bulk(name.as_bytes());
            reply.array(words.len());
            words.iter().for_each(|word| reply.bulk(word));
        };
        reply.map(12);
        number(reply, "id", conflict.id);
        number(reply, "db", conflict.db as u64);
        text(reply, "key", Some(&conflict.key));
        text(reply, "reason", Some(conflict.reason.name().as_bytes()));
        text(reply, "region", Some(loser.region.as_bytes()));
        number(reply, "time-ms", loser.time_ms);
        line(reply, "command", &loser.command);
        number(reply, "writes", conflict.writes);
        text(reply, "value", value);
        text(reply, "dump", dump);
        text(reply, "winner-region", winner.map(|winner| winner.region.as_bytes()));
        line(reply, "winner-command", winner.map_or(&[], |winner| &winner.command));
    }
}
