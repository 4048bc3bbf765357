//! How a shard is born, and how slots move with all that belongs to their keys: the steps of one transaction each, which holds the first
//! shard and those that change (R24, R46). At no moment a shard has keys that are not its own (R45).

use std::ops::Range;

use quorate_data::error::CommandError;
use quorate_planted::{Bug, is_planted};

use crate::{
    command::{
        context::WriteCtx, holds::number, once::put_done_step, reply::Reply, rewrite::take_value,
        rights::stored::take_users, steps::put_step,
    },
    state::{
        captures::Capture,
        contents::put_whole,
        division::{DIVISION_SETTING, Division, FOUNDERS_PREFIX, Move, SHARDS_MAX},
        keyspace::Keyspace,
        leases::Lease,
        sessions::Handed,
        settings::{ARRIVED, SHARD, is_common},
        slot::slot,
        users::put_users,
    },
};

type Outcome = Result<(), CommandError>;

/// What a key counts beside its memory: many small ones take longer than a large one.
const KEY_BYTES: usize = 256;

fn put(steps: &mut Vec<u8>, db: usize, line: &[&[u8]]) {
    put_step(steps, db, 0, 0, line);
}

impl Division {
    /// The step by which a shard learns of it.
    #[must_use]
    pub fn step(&self) -> Vec<u8> {
        let mut steps = Vec::new();
        put(&mut steps, 0, &[b"\0division", self.to_string().as_bytes()]);
        steps
    }
}

impl Keyspace {
    /// The steps that make an empty keyspace the last shard of `division`, with all that shards have in common (R23).
    #[must_use]
    pub fn steps_of_birth(&self, division: &Division) -> Vec<u8> {
        let (mut steps, number) = (Vec::new(), (division.count() - 1).to_string());
        let mut line: Vec<&[u8]> = vec![b"\0bootstrap", &self.meta.hash_key, &self.meta.cluster_id];
        line.extend([SHARD.as_bytes(), number.as_bytes()]);
        let common = self.meta.directory.iter().filter(|(name, _)| is_common(name.as_bytes()));
        line.extend(common.flat_map(|(name, value)| [name.as_bytes(), value]));
        put_step(&mut steps, 0, self.meta.last_token, 0, &line);
        if !is_planted(Bug::BornWithoutUsers) {
            put_users(&self.meta.users, &mut |piece| put(&mut steps, 0, &[b"\0users", piece]));
        }
        // Scripts come when they are needed.
        for library in self.scripts.libraries.values() {
            put(&mut steps, 0, &[b"FUNCTION", b"LOAD", &library.code]);
        }
        steps.extend(division.step());
        steps
    }

    /// The last of these slots that take about `bytes` together: one at least, unless it takes more than `bytes_max`. `None`: there is no
    /// [inventory](Self::take_inventory) of them.
    #[must_use]
    pub fn last_slots(&self, slots: &Range<u16>, bytes: usize, bytes_max: usize) -> Option<Range<u16>> {
        let (mut sum, mut first) = (0, slots.start);
        self.for_records_of(slots, |slot, _, record| {
            sum += KEY_BYTES + record.memory_bytes();
            let fits = sum <= if slot + 1 == slots.end { bytes_max } else { bytes };
            first = if fits { first } else { slot + 1 };
            fits
        })?;
        Some(first..slots.end)
    }

    /// The steps of this shard and of `to` by which slots move there, so that `division` comes of it. Both are held. `None`: there is no
    /// [inventory](Self::take_inventory) of them.
    #[must_use]
    pub fn steps_of_move(&self, to: &Self, of: &Move, division: &Division) -> Option<[Vec<u8>; 2]> {
        let (mut here, mut there, mut value) = (Vec::new(), Vec::new(), Vec::new());
        let moves = |key: &[u8]| of.slots.contains(&slot(key));
        let (text, version) = (division.to_string(), self.meta.version.to_string());
        put_step(
            &mut there,
            0,
            self.meta.last_token,
            0,
            &[b"\0division", text.as_bytes(), version.as_bytes()],
        );
        self.for_records_of(&of.slots, |_, db, record| {
            let (key, deadline) = (record.key.as_bytes(), record.expire_at_ms().to_le_bytes());
            value.clear();
            put_whole(&mut value, &record.value);
            put(&mut there, db, &[b"\0arrive", key, &deadline, &value]);
            put(&mut here, db, &[b"\0leave", key]);
            true
        })?;
        for ((db, key), lease) in self.meta.leases.iter().filter(|((_, key), _)| moves(key)) {
            let [token, until] = [lease.token, lease.until_ms].map(|n| n.to_string());
            put(&mut there, *db, &[b"\0lease", key, token.as_bytes(), until.as_bytes()]);
            put(&mut here, *db, &[b"\0leave", key]);
        }
        // Only the shard that has a stream knows when capturing into it has ended.
        for Capture { db, key, .. } in to.gazette.notes.captures.iter().filter(|capture| moves(&capture.key))
        {
            if self.capture_at(*db, key).is_none() {
                put(&mut there, *db, &[b"\0capture", key, b""]);
            }
        }
        self.put_sessions(to, &mut there);
        here.extend(division.step());
        Some([here, there])
    }

    /// What was carried out once is looked for where its keys are now. Nobody knows which those were, so all of it goes along.
    fn put_sessions(&self, to: &Self, steps: &mut Vec<u8>) {
        let is_new = to.settings.arrived_version == 0;
        self.meta.sessions.hand_over(&to.meta.sessions, is_new, |session, handed| match handed {
            Handed::Begin => put(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"begin"]),
            Handed::End => put(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"end"]),
            Handed::Done(n, done) => put_done_step(steps, 0, (session, n), done),
        });
    }
}

/// `\0divide count founders`, in the first shard: there will be so many. Those that nobody has named before begin with these voters.
pub(super) fn divide(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (count, founders) = (number(ctx.arg(1))?.min(SHARDS_MAX as u64), ctx.arg(2));
    let keyspace = &mut *ctx.keyspace;
    if keyspace.division.is_none() {
        keyspace.set_directory(DIVISION_SETTING, Some(Division::default().to_string().as_bytes()));
    }
    for name in (1..count).map(|number| format!("{FOUNDERS_PREFIX}{number}")) {
        if !keyspace.directory().contains_key(&name) {
            keyspace.set_directory(&name, Some(founders));
        }
    }
    reply.ok();
    Ok(())
}

/// `\0division text [version]`: slots are divided so from now on. With a version some come from a shard that had this one.
pub(super) fn division(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    // A record has no room for larger ones.
    const VERSION_MAX: u64 = 1 << 47;
    let (text, version) = (ctx.arg(1), ctx.args.get(2).map(|version| number(version)).transpose()?);
    let division = Division::parse(text).ok_or(CommandError::SYNTAX)?;
    let keyspace = &mut *ctx.keyspace;
    let is_same = keyspace.division().is_none_or(|old| old.agrees_on(&division, keyspace.shard()));
    keyspace.set_directory(DIVISION_SETTING, Some(text));
    if let Some(version) = version {
        // Watches of the other shard are older than all that comes.
        keyspace.meta.version = keyspace.meta.version.max(version.min(VERSION_MAX));
        keyspace.set_directory(ARRIVED, Some((keyspace.meta.version + 1).to_string().as_bytes()));
    }
    if !is_same {
        // Which changes a client with copies has seen is counted by shard.
        keyspace.gazette.any_changed();
        keyspace.displace_waiters();
    }
    reply.ok();
    Ok(())
}

/// `\0arrive key deadline value`: a key comes from another shard. Nobody is told.
pub(super) fn arrive(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let deadline = u64::from_le_bytes(ctx.arg(2).try_into().map_err(|_| CommandError::SYNTAX)?);
    let value = take_value(ctx.arg(3), &ctx.rules()).ok_or(CommandError::SYNTAX)?;
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.arrive(db, key, value, deadline);
    reply.ok();
    Ok(())
}

/// `\0leave key`: it goes to another shard, with its lease.
pub(super) fn leave(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.leave(db, key);
    ctx.keyspace.meta.leases.end(db, key);
    reply.ok();
    Ok(())
}

/// `\0lease key token until-ms`: its lease comes.
pub(super) fn lease(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let lease = Lease { token: number(ctx.arg(2))?, until_ms: number(ctx.arg(3))? };
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.meta.leases.put(db, key, lease);
    reply.ok();
    Ok(())
}

/// `\0session session begin|end`: a session of ONCE is known here from now on, or forgotten.
pub(super) fn session(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (session, now_ms) = (number(ctx.arg(1))?, ctx.time_ms());
    ctx.keyspace.meta.sessions.end(session);
    if ctx.arg(2) == b"begin" {
        ctx.keyspace.meta.sessions.begin(session, now_ms);
    }
    reply.ok();
    Ok(())
}

/// `\0users piece`: users with their numbers, as a snapshot has them.
pub(super) fn users(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let piece = ctx.arg(1);
    let taken = ctx.keyspace.change_users(|users| take_users(users, piece).map(|()| true));
    taken.map_err(|_| CommandError::SYNTAX)?;
    reply.ok();
    Ok(())
}
