//! Looks at the state of a shard that work at any node. They see a state no older than the one that this node has heard of.

use bytes::Bytes;
use quorate_keyspace::batch::only_element;
use quorate_keyspace::{
    CommandError, Division, Excerpt, Keyspace, ReadOutcome, Reply, Tid, WaitsFor, Weights,
};
use quorate_resp::Protocol;
use serde::{Deserialize, Serialize};

use super::messages::ToHost;
use crate::replica::Replica;
use crate::storage::encode;

/// Each is a method of [`Replica`], which a guest has the leader answer. Their order is that of the bus: new ones come last.
macro_rules! questions {
    ($($(#[$doc:meta])* $variant:ident: fn $name:ident($state:ident $(, $arg:ident: $kind:ty)*) -> $answer:ty $body:block)*) => {
        #[derive(Serialize, Deserialize)]
        pub(super) enum Question {
            $($variant($($kind),*),)*
        }

        $(fn $name($state: &Keyspace $(, $arg: $kind)*) -> $answer $body)*

        impl Question {
            pub(super) fn answer(self, state: &Keyspace) -> Bytes {
                match self {
                    $(Self::$variant($($arg),*) => encode(&$name(state $(, $arg)*)),)*
                }
            }
        }

        impl Replica {$(
            $(#[$doc])*
            pub async fn $name(&self $(, $arg: $kind)*) -> Result<$answer, CommandError> {
                let question = |number| ToHost::Question(number, Question::$variant($(Clone::clone(&$arg)),*));
                if self.is_guest() && let Some(answer) = self.ask_host(self.consensus().timing.write_timeout, question).await? {
                    return Ok(answer);
                }
                Ok(self.with_keyspace(|state| $name(state $(, $arg)*)))
            }
        )*}
    };
}

questions! {
    /// Whether the only element of a payload would meet a hold.
    WouldStop: fn would_stop(state, payload: Bytes) -> bool {
        state.would_stop(&only_element(&payload))
    }

    /// Whether any of these transactions holds something.
    IsHeldBy: fn is_held_by(state, tids: Vec<Tid>) -> bool {
        tids.into_iter().any(|tid| state.is_held_by(tid))
    }

    /// The transactions that hold any of these keys, or anything.
    Holders: fn holders(state, keys: Option<Vec<Vec<u8>>>) -> Vec<Tid> {
        match keys {
            Some(keys) => keys.iter().filter_map(|key| state.holder(key)).collect(),
            None => state.overdue_holds(u64::MAX).into_iter().map(|(tid, _)| tid).collect(),
        }
    }

    /// When a transaction with this home happened, and what a shard has to do that is not known to have done it.
    PartOf: fn part_of(state, tid: Tid, shard: u64) -> Option<(u64, Vec<u8>)> {
        let (time_ms, parts) = state.verdict(tid)?;
        parts.into_iter().find(|(number, _)| *number == shard).map(|(_, steps)| (time_ms, steps.to_vec()))
    }

    /// [`Keyspace::watch_token`] of each key.
    Tokens: fn watch_tokens(state, db: usize, keys: Vec<Vec<u8>>, now_ms: u64) -> Vec<(u64, bool)> {
        keys.iter().map(|key| state.watch_token(db, key, now_ms)).collect()
    }

    /// [`Keyspace::may_serve`] of each key.
    MayServe: fn may_serve(state, places: Vec<(usize, Vec<u8>, WaitsFor)>) -> Vec<Option<u64>> {
        places.iter().map(|(db, key, kind)| state.may_serve(*db, key, *kind)).collect()
    }

    /// [`Keyspace::excerpt`].
    Excerpt: fn excerpt(state, wanted: Excerpt) -> Option<Bytes> {
        state.excerpt(&wanted).map(Bytes::from)
    }

    /// The reply in RESP2 to a read of whatever keys it has, and the division that says which. `None`: it needs a later entry.
    ReadOwn: fn read_own(state, user: u64, db: usize, args: Vec<Vec<u8>>, now_ms: u64, seed: u64) -> Option<(String, Bytes)> {
        let (mut bytes, args) = (Vec::new(), args.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let outcome = state.read_by(user, db, &args, now_ms, seed, &mut Reply::new(&mut bytes, Protocol::Resp2));
        (outcome == ReadOutcome::Done).then_some((state.division()?.to_string(), bytes.into()))
    }

    /// `weights` with what [`Keyspace::weigh`] adds.
    Weigh: fn weigh(state, division: String, samples: usize, weights: Weights) -> Weights {
        let mut weights = weights;
        state.weigh(&Division::parse(division.as_bytes()).unwrap_or_default(), samples, &mut weights);
        weights
    }
}
