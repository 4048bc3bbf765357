//! The state of Quorate, and each command as a pure function of state, arguments, time and seed.
//!
//! A [`Keyspace`] is the state of one replica. [`Keyspace::apply`] carries out the commands of one entry of the log and
//! [`Keyspace::read`] a command that only reads; nothing else changes or shows it. No clock, no randomness, no I/O and
//! no order that depends on addresses or history is reachable from here: two keyspaces that applied the same entries
//! are the same, and [`Keyspace::digest`] proves it.
//!
//! Around an entry: [`batch::BatchBuilder`] gathers commands, [`batch::patch_header`] completes them, [`Host`] takes the
//! replies and the reads between commands. In idle moments: [`Keyspace::snapshot_slice`], [`Keyspace::take_garbage`],
//! [`Keyspace::content_digest_slice`], each a bounded piece of work. [`Restore`] makes a keyspace of a snapshot.
//!
//! Several keyspaces may be the shards of one database. A [`Bench`] carries out what needs keys of more than one.
//!
//! # The house
//!
//! Arrows between the folders point up this list only.
//!
//! | folder | holds |
//! |---|---|
//! | `state` | the state, and the few ways in which it changes |
//! | [`command`] | the table of all commands, their handlers, what they see and where they answer, and who may use them ([`command::admission`]) |
//! | `entry` | what an entry of the log carries ([`batch`]), and how it is applied |
//! | `restore` | the state out of a snapshot |
//! | [`mirror`] | keys and their changes for a replica of Redis. The others call it only to have something noted |
//!
//! Values are in `quorate-data`, Lua is in `quorate-script`.
//!
//! # Writing a command
//!
//! A record in `command/table.rs` and a function in the file of its type:
//!
//! ```ignore
//! pub(super) fn strlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
//!     reply.count(ctx.get_string(ctx.arg(1))?.map_or(0, Str::len));
//!     Ok(())
//! }
//! ```
//!
//! - `ctx.args` are the name and the arguments; the arity is checked already. `ctx.arg(i)` never panics.
//! - Reads, in both contexts: `get(key) -> Option<&Value>`, `get_string`, `get_list` (WRONGTYPE), `exists`, `expire_at`,
//!   `db()`, `time_ms()`, `random()`. Keys past their deadline are gone for all of them.
//! - Writes: `set(key, value, Expiry::{Keep, Clear, At(ms)})` for a `Str`, a `List` or a `Value`; `modify_string` and
//!   `modify_list` for a change in place (they count as a change even if the value stays the same, so look first);
//!   `remove`, `take`, `remove_if_empty`, `set_expiry`.
//! - A handler that returns an error must not have changed anything: judge all arguments and types first. What it has
//!   written into the reply is rolled back.
//! - Replies: [`Reply`] has a method for each kind of element; heads of aggregates come first.

// What tests outside of the crate draw is used within it, too.
#[cfg(test)]
extern crate self as quorate_keyspace;

pub mod command;
pub mod mirror;

mod entry;
mod restore;
mod state;

/// What a thread that executes commands needs for its stack. Deep nesting is bounded everywhere; what costs the most is a script whose
/// functions call each other through `string.gsub`: 200 levels.
pub const STACK_BYTES: usize = 16 << 20;

pub use quorate_data::{error::CommandError, glob, level, number, random::Random, rdb, value::Value};
pub use quorate_script::{LogLevel, LogLine};

pub use self::{
    command::{
        containment::{INTERNAL_ERROR, contain, is_contained},
        context::{ReadCtx, WriteCtx},
        dump::Dumped,
        execute::ReadOutcome,
        meter::{Meter, Metered, Place},
        moving::{Hitch, Piece},
        reach::{Spread, keys_of},
        reply::{Begun, Mark, Open, Reply},
        steps::{Step, put_step, take_step},
    },
    entry::{
        apply::{Applied, Host, NoHost, Outcome},
        batch::{self, Element},
        bench::{Bench, Ran, Waits, excerpt::Excerpt},
        jobs::DueCall,
        tend::{Fate, QueueFigures},
        warm::KeyName,
        words::Word,
    },
    restore::{Restore, RestoreError, merge::MergeError, reload::ReloadError},
    state::{
        changes::RECLAIM_MAX,
        counters::Usage,
        division::{
            DIVISION_SETTING, Division, FOUNDERS_PREFIX, SHARDS_MAX,
            moves::{Leg, Move},
            plan::{Plan, Weights},
            ranges::KeyRange,
        },
        evict::{Chooser, Order, Policy, Victim},
        holding::Parts,
        holds::Tid,
        hollow::{Outline, Position},
        keyspace::{DATABASES_DEFAULT, DATABASES_SETTING, DatabaseStats, Expiry, Keyspace, Origin},
        news::{Events, Interest, News},
        notebook::All,
        reports::{Calls, Report, Reported},
        settings::Settings,
        slot::{SLOTS, shard, slot},
        waiters::{Release, WaiterId, WaitsFor},
    },
};

/// Users and what they may do.
pub mod acl {
    pub use crate::{
        command::rights::{Denial, Denied, Reason, RuleError, is_hash},
        state::users::{Acl, DEFAULT_NAME, DEFAULT_USER, NODE_USER, Name, User},
    };
}
