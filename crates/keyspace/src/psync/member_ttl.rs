//! Changes of single fields and members, and their TTLs, which neither the RDB format nor the commands of
//! Redis 7.2 support.

use std::collections::BTreeSet;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::format_f64;
use quorate_data::value::Value;
use quorate_resp::encode_command;
use quorate_script::embed_lua;

use super::translate::KeyWriter;
use crate::state::storage::table::Record;

/// Executes its arguments if the server knows the command.
pub(crate) const IF_KNOWN: &[u8] = embed_lua!(OneLine, "if_known.lua");
/// The most TTLs in one slice of a full sync, and the most members or IDs in one command.
pub(super) const AT_ONCE: usize = 2048;

/// The command that sets a member's expiry time for this type of value, and the keyword that precedes the
/// members.
#[must_use]
pub fn member_expiry_command(value: &Value) -> [&'static str; 2] {
    match value {
        Value::Hash(_) => ["HPEXPIREAT", "FIELDS"],
        Value::Set(_) => ["SPEXPIREAT", "MEMBERS"],
        _ => ["ZPEXPIREAT", "MEMBERS"],
    }
}

fn member_expiry_line<'a>(key: &'a [u8], value: &Value, ms: &'a str, member: &'a [u8]) -> [&'a [u8]; 9] {
    let [name, word] = member_expiry_command(value).map(str::as_bytes);
    [b"EVAL", IF_KNOWN, b"0", name, key, ms.as_bytes(), word, b"1", member]
}

/// The keys of a full sync that have member TTLs. The TTLs are sent as commands after the RDB file.
#[derive(Default)]
pub struct MemberTtls {
    pub(super) records: Vec<(usize, Record)>,
    /// The number of TTLs already sent for the last record.
    sent: usize,
}

impl MemberTtls {
    /// The commands for the next TTLs. Empty at the end.
    pub fn next_commands(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut room = AT_ONCE;
        while room > 0
            && let Some((db, Record { key, value, .. })) = self.records.last()
        {
            encode_command(&mut out, &["SELECT", &db.to_string()]);
            let unsent = value.expirations().map(|all| all.iter_from(self.sent)).into_iter().flatten();
            for (ms, member) in unsent.take(room) {
                encode_command(&mut out, &member_expiry_line(key.as_bytes(), value, &ms.to_string(), member));
                self.sent += 1;
                room -= 1;
            }

            // Without room, the record may have further TTLs.
            if room > 0 {
                self.records.pop();
                self.sent = 0;
            }
        }
        out
    }
}

impl KeyWriter<'_> {
    pub(super) fn member_expiry(&mut self, value: &Value, ms: u64, member: &[u8]) {
        self.journal.line(self.db, &member_expiry_line(self.key, value, &ms.to_string(), member));
    }

    /// Writes a command that Redis 7.2 lacks, so that only servers that have it execute it.
    pub(crate) fn line_if_known(&mut self, name: &str, behind_key: &[&[u8]]) {
        let head: [&[u8]; 5] = [b"EVAL", IF_KNOWN, b"0", name.as_bytes(), self.key];
        self.journal.line(self.db, &[&head, behind_key].concat());
    }

    /// Writes the changes of the named members, and the removal of expired ones. Returns false if other
    /// members have changed too.
    pub(crate) fn members(
        &mut self,
        named: &[&[u8]],
        old: &Value,
        new: &Value,
        rules: &EncodingRules,
    ) -> bool {
        let mut names: BTreeSet<&[u8]> = named.iter().copied().collect();
        if let Some(deadlines) = old.expirations() {
            names.extend(
                deadlines.iter_from(0).map(|(_, name)| name).take_while(|name| !new.has_member(rules, name)),
            );
        }

        let mut count = old.member_count();
        let mut gone = Vec::new();
        for name in names {
            let before = member_args(old, name, rules);
            let after = member_args(new, name, rules);
            count = count + usize::from(after.is_some()) - usize::from(before.is_some());
            match &after {
                Some(words) => self.member(name, words, before != after, old, new),
                None if before.is_some() => gone.push(name),
                None => {}
            }
        }

        // Removals come last, because removing the last member would delete the key.
        for names in gone.chunks(AT_ONCE) {
            self.line(MemberCommands::of(new).remove, names);
        }
        count == new.member_count()
    }

    /// Writes the value and the TTL of a member that `new` has. `words` are its [`member_args`].
    fn member(&mut self, name: &[u8], words: &[Vec<u8>], has_new_value: bool, old: &Value, new: &Value) {
        let commands = MemberCommands::of(new);
        // The expiry time that the receiver has after the commands so far.
        let mut replica_ms = old.expiry_of(name);

        // A replica that lags may regard the member as expired, and then neither renews nor keeps it. So it
        // is written again.
        let changes_ttl = replica_ms.is_some() && replica_ms != new.expiry_of(name);
        if has_new_value || changes_ttl {
            self.line(commands.add, &words.iter().map(Vec::as_slice).collect::<Vec<_>>());

            // HSET removes the TTL of a field. SADD and ZADD keep that of a member.
            let has_lost_ttl = matches!(new, Value::Hash(_));
            // At the target of lost writes the member may have expired, and has then just been added without
            // its TTL.
            let may_lack_ttl = !changes_ttl && self.journal.deferred.is_some();
            if has_lost_ttl || may_lack_ttl {
                replica_ms = None;
            }
        }

        match new.expiry_of(name) {
            same if same == replica_ms => {}
            Some(ms) => self.member_expiry(new, ms, name),
            None => {
                let [_, keyword] = member_expiry_command(new);
                self.line_if_known(commands.persist, &[keyword.as_bytes(), b"1", name]);
            }
        }
    }
}

/// The commands that change the members of one type.
struct MemberCommands {
    add: &'static str,
    remove: &'static str,
    persist: &'static str,
}

impl MemberCommands {
    fn of(value: &Value) -> Self {
        match value {
            Value::Hash(_) => Self { add: "HSET", remove: "HDEL", persist: "HPERSIST" },
            Value::Set(_) => Self { add: "SADD", remove: "SREM", persist: "SPERSIST" },
            _ => Self { add: "ZADD", remove: "ZREM", persist: "ZPERSIST" },
        }
    }
}

/// The arguments that add a member with its current value, if it exists.
fn member_args(value: &Value, name: &[u8], rules: &EncodingRules) -> Option<Vec<Vec<u8>>> {
    match value {
        Value::Hash(hash) => Some(vec![name.into(), hash.get(rules, name)?.into()]),
        Value::SortedSet(set) => {
            Some(vec![format_f64(set.score(rules, name)?).as_bytes().into(), name.into()])
        }
        _ => value.has_member(rules, name).then(|| vec![name.into()]),
    }
}
