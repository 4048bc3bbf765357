//! How a shard is born, and how keys move with all that belongs to them: the steps of one transaction each, which holds the first
//! shard and those that change (R24, R46). At no moment a shard has keys that are not its own (R45).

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
        division::{
            DIVISION_SETTING, Division, FOUNDERS_PREFIX, SHARDS_MAX,
            moves::Leg,
            plan::{PLAN_SETTING, Plan},
        },
        keyspace::Keyspace,
        leases::Lease,
        sessions::Handed,
        settings::{ARRIVED, SHARD, is_common},
        table::Record,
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

impl Plan {
    /// The step by which the first shard learns of it.
    #[must_use]
    pub fn step(&self) -> Vec<u8> {
        let mut steps = Vec::new();
        put(&mut steps, 0, &[b"\0directory.set", PLAN_SETTING.as_bytes(), self.to_string().as_bytes()]);
        steps
    }
}

/// Keys that move at one moment.
#[derive(Debug)]
pub struct Piece {
    /// What comes of it.
    pub division: Division,
    /// Of the shard that gives them, and of the one that gets them.
    pub steps: [Vec<u8>; 2],
}

/// Why there is no piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hitch {
    /// An [inventory](Keyspace::take_inventory) has to be taken first.
    NoInventory,
    /// A value is too large, and no more keys can be pinned.
    TooLarge,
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

    /// The next keys of a leg, which go from this shard to `to`: about `bytes` of them. Those that take more than `value_max` are
    /// pinned, because everybody would wait for them (R47). Both shards are held.
    ///
    /// # Errors
    /// If nothing can move now.
    pub fn next_piece(
        &self,
        to: &Self,
        division: &Division,
        leg: &Leg,
        (bytes, value_max): (usize, usize),
    ) -> Result<Piece, Hitch> {
        let (mut sum, mut records, mut stay) = (0, Vec::new(), Vec::new());
        let done = self.take_from_leg(leg, |db, record| {
            match record.memory_bytes() {
                size if size > value_max && !is_planted(Bug::LargeValueHoldsAll) => {
                    stay.push(record.key.as_bytes().into())
                }
                size => {
                    sum += KEY_BYTES + size;
                    records.push((db, record));
                }
            }
            sum >= bytes || !stay.is_empty()
        });
        let next = division.advanced(leg, done.ok_or(Hitch::NoInventory)?, stay).ok_or(Hitch::TooLarge)?;
        Ok(self.piece(to, records, next))
    }

    /// A pinned key, which goes to the shard where it is due. Both are held.
    #[must_use]
    pub fn pinned_piece(&self, to: &Self, division: &Division, key: &[u8]) -> Piece {
        self.piece(to, self.records_of(key).collect(), division.unpinned(key))
    }

    /// What the largest value of a key takes, in whatever database.
    #[must_use]
    pub fn bytes_of(&self, key: &[u8]) -> usize {
        self.records_of(key).map(|(_, record)| record.memory_bytes()).max().unwrap_or(0)
    }

    fn records_of(&self, key: &[u8]) -> impl Iterator<Item = (usize, &Record)> {
        let hash = self.hash(key);
        self.databases
            .iter()
            .enumerate()
            .filter_map(move |(db, database)| Some((db, database.table.get(hash, key)?)))
    }

    /// What has to happen for `division` to come about. All keys that move are among `records`.
    fn piece(&self, to: &Self, records: Vec<(usize, &Record)>, division: Division) -> Piece {
        let (mut here, mut there, mut value) = (Vec::new(), Vec::new(), Vec::new());
        let moves = |key: &[u8]| self.owns(key) && division.shard_of(key) == to.shard();
        let (text, version) = (division.to_string(), self.meta.version.to_string());
        put_step(
            &mut there,
            0,
            self.meta.last_token,
            0,
            &[b"\0division", text.as_bytes(), version.as_bytes()],
        );
        for (db, record) in records.into_iter().filter(|(_, record)| moves(record.key.as_bytes())) {
            let (key, deadline) = (record.key.as_bytes(), record.expire_at_ms().to_le_bytes());
            value.clear();
            put_whole(&mut value, &record.value);
            put(&mut there, db, &[b"\0arrive", key, &deadline, &value]);
            if !is_planted(Bug::MovedKeyStays) {
                put(&mut here, db, &[b"\0leave", key]);
            }
        }
        for ((db, key), lease) in self.meta.leases.iter().filter(|((_, key), _)| moves(key)) {
            let [token, until] = [lease.token, lease.until_ms].map(|n| n.to_string());
            put_owned(&mut there, *db, &[b"\0lease", key, token.as_bytes(), until.as_bytes()], lease.owner);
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
        Piece { division, steps: [here, there] }
    }

    /// What was carried out once is looked for where its keys are now. Nobody knows which those were, so all of it goes along.
    fn put_sessions(&self, to: &Self, steps: &mut Vec<u8>) {
        let is_new = to.division().is_none_or(|division| !division.uses(to.shard()));
        self.meta.sessions.hand_over(&to.meta.sessions, is_new, |session, handed| match handed {
            Handed::Begin(owner) => {
                put_owned(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"begin"], owner)
            }
            Handed::End => put(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"end"]),
            Handed::Done(n, done) => put_done_step(steps, 0, (session, n), done),
        });
    }
}

/// Appends a step that ends with the number of an owner, if there is one.
fn put_owned(steps: &mut Vec<u8>, db: usize, line: &[&[u8]], owner: Option<u64>) {
    let owner = owner.map(|owner| owner.to_string());
    put(steps, db, &line.iter().copied().chain(owner.as_ref().map(String::as_bytes)).collect::<Vec<_>>());
}

/// The owner that such a step has at this position.
fn owner_at(ctx: &WriteCtx<'_>, at: usize) -> Result<Option<u64>, CommandError> {
    ctx.args.get(at).map(|owner| number(owner)).transpose()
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

/// `\0lease key token until-ms [owner]`: its lease comes.
pub(super) fn lease(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let lease = Lease { token: number(ctx.arg(2))?, until_ms: number(ctx.arg(3))?, owner: owner_at(ctx, 4)? };
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.meta.leases.put(db, key, lease);
    reply.ok();
    Ok(())
}

/// `\0session session begin|end [owner]`: a session of ONCE is known here from now on, or forgotten.
pub(super) fn session(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (session, owner, now_ms) = (number(ctx.arg(1))?, owner_at(ctx, 3)?, ctx.time_ms());
    ctx.keyspace.meta.sessions.end(session);
    if ctx.arg(2) == b"begin" {
        ctx.keyspace.meta.sessions.begin(session, owner, now_ms);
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
