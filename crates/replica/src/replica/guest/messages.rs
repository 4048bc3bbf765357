//! What a guest and the leader of a shard say to each other. A message of the leader has any number of [`ToGuest`], which count together.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_keyspace::{DatabaseStats, Keyspace, Origin, Position, WaiterId};
use serde::{Deserialize, Serialize};

use super::errands::Errand;
use super::questions::Question;
use super::tape::{Item, Recording};
use crate::consensus::View;

#[derive(Serialize, Deserialize)]
pub(super) enum ToHost {
    /// The first one: it has heard of all up to this entry.
    From(u64),
    /// It is still there, has clients that keep copies of keys, and fetches the snapshots at these entries.
    Here {
        tracks: bool,
        pins: Vec<u64>,
    },
    Question(u64, Question),
    Errand(u64, Errand),
}

#[derive(Serialize, Deserialize)]
pub(super) enum ToGuest {
    /// Settings and users, as a hollow snapshot.
    Outline(Bytes),
    /// An entry has to do with its clients.
    Entry(Position, Recording),
    /// What an entry has to tell; `true`: the one right before.
    News(Vec<Item>, bool),
    /// A command waits here no more, and this is its payload.
    Displaced(WaiterId, Bytes),
    /// Something is there for a command that waits.
    Called(WaiterId),
    /// This was all that is kept for it. Here its last batch, and its commands that wait.
    Met(Option<Origin>, Vec<WaiterId>),
    /// From here on it is told of all keys that change.
    Tracks,
    /// It has heard of everything up to here.
    At(Position),
    /// `has_leftovers`: something waits for an earlier start of it.
    Pulse {
        view: View,
        figures: Figures,
        has_leftovers: bool,
    },
    Answer(u64, Bytes),
    /// By database, the number of keys that have a member with a TTL. From level 7 on.
    ExpiringMembers(BTreeMap<usize, usize>),
}

/// What a shard has.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Figures {
    /// Keys.
    pub keys: u64,
    /// What they take with their values, about.
    pub bytes: u64,
    pub(super) databases: BTreeMap<usize, DatabaseStats>,
    pub(super) memory_is_short: bool,
}

impl Figures {
    pub(super) fn of(shard: &Keyspace) -> Self {
        Self { keys: shard.keys() as u64, bytes: shard.about_bytes(), ..Self::default() }
    }
}
