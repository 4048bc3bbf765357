//! The reply to `QUORATE HISTORY`.

use quorate_data::error::CommandError;
use quorate_data::varint::{take_bytes, take_varint};

use crate::command::reply::Reply;
use crate::command::{BeginSearch, FindKeys, lookup};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::versions::history::{DatabaseChange, DatabaseChangeKind};

/// The user and the command of a change.
struct Author<'a> {
    user: u64,
    /// The number of words of the whole command.
    count: u64,
    /// The start and the whole length of its first words.
    words: Vec<(&'a [u8], u64)>,
}

impl<'a> Author<'a> {
    fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let (user, count) = (take_varint(&mut bytes).ok()?, take_varint(&mut bytes).ok()?);
        let mut words = Vec::new();
        while let Ok(len) = take_varint(&mut bytes) {
            words.push((take_bytes(&mut bytes).ok()?, len));
        }
        Some(Self { user, count, words }).filter(|author| !author.words.is_empty())
    }

    /// Whether the command names just one key. The arguments of other commands may hold keys and values that
    /// the reader may not see.
    fn has_one_key(&self) -> bool {
        lookup(self.words[0].0).is_some_and(|command| match command.keys {
            [key] => {
                matches!((key.begin, key.find), (BeginSearch::Index(_), FindKeys::Range { last: 0, .. }))
            }
            _ => false,
        })
    }

    fn reply(&self, reply: &mut Reply<'_>) {
        let shown = if self.has_one_key() { &self.words[..] } else { &self.words[..1] };
        let more = self.count - shown.len() as u64;
        reply.array(shown.len() + usize::from(more > 0));
        for (start, len) in shown {
            match len - start.len() as u64 {
                0 => reply.bulk(start),
                more => reply.bulk(&[start, format!("... ({more} more bytes)").as_bytes()].concat()),
            }
        }
        if more > 0 {
            reply.bulk(format!("... ({more} more arguments)").as_bytes());
        }
    }
}

/// A change: its order within its log, its time, its encoded author, and whether the key had expired.
type Listed<'a> = ((u64, u8), u64, Option<&'a [u8]>, bool);

impl Keyspace {
    /// The newest `count` changes of a key in this log, and maybe some more.
    fn changes_of(&self, db: usize, key: &[u8], count: usize) -> Result<Vec<Listed<'_>>, CommandError> {
        let (history, hash) = (self.require_history()?, self.hash(key));
        let of_key = history.changes_of(hash, key).filter(|(_, change)| usize::from(change.db) == db);
        let of_key = of_key.take(count).map(|(number, change)| {
            let has_expired = is_past(change.before.expire_at_ms(), change.time_ms);
            let is_expiry = has_expired
                && change
                    .author
                    .as_deref()
                    .and_then(Author::decode)
                    .is_none_or(|author| author.words[0].0.first() == Some(&0));
            let time_ms = if is_expiry { change.before.expire_at_ms() } else { change.time_ms };
            ((number, 1), time_ms, change.author.as_deref(), has_expired)
        });
        let concerns_key = |change: &&DatabaseChange| match &change.kind {
            DatabaseChangeKind::Flush { db: flushed, table, .. } => {
                *flushed == db && table.get(hash, key).is_some()
            }
            DatabaseChangeKind::Swap(a, b) => [*a, *b].contains(&db) && self.shard() == 0,
        };
        let of_database = history.database_changes.iter().rev().filter(concerns_key).take(count);
        let of_database =
            of_database.map(|change| ((change.next, 0), change.time_ms, change.author.as_deref(), false));
        Ok(of_key.chain(of_database).collect())
    }

    /// Replies with the newest `count` changes of a key that the histories of all logs have, newest first.
    ///
    /// # Errors
    /// If this node keeps no history.
    pub fn reply_history(
        logs: &[&Self],
        db: usize,
        key: &[u8],
        count: usize,
        reply: &mut Reply<'_>,
    ) -> Result<(), CommandError> {
        let mut changes = Vec::new();
        for log in logs {
            changes.extend(log.changes_of(db, key, count)?);
        }
        changes.sort_by_key(|(order, time_ms, ..)| std::cmp::Reverse((*time_ms, *order)));
        changes.truncate(count);
        reply.array(changes.len());
        for (_, time_ms, author, has_expired) in changes {
            let author = author.and_then(Author::decode);
            let cause = match author.as_ref().map(|author| author.words[0].0) {
                Some(b"\0evict") => "evicted",
                Some([1..=u8::MAX, ..]) => "command",
                _ if has_expired => "expired",
                _ => "automatic",
            };
            let author = author.filter(|_| cause == "command");
            reply.map(4);
            reply.bulk(b"time");
            reply.int(time_ms as i64);
            reply.bulk(b"cause");
            reply.bulk(cause.as_bytes());
            reply.bulk(b"user");
            match author.as_ref().and_then(|author| logs[0].users().by_number(author.user)) {
                Some(user) => reply.bulk(user.name()),
                None => reply.null(),
            }
            reply.bulk(b"command");
            match &author {
                Some(author) => author.reply(reply),
                None => reply.array(0),
            }
        }
        Ok(())
    }
}
