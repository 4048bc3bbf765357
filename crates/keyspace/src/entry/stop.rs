//! Elements of an entry that may not run here, or not now: they meet what a transaction over several shards holds, or look up keys of
//! another shard.
//!
//! Most are stopped before they begin, by the keys that they name. Scripts are not known before they run: whatever they do is undone as a
//! whole if they stray (R37). Either way nothing of the element happens, and its origin sends it again.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{
    command::{
        reach::{Spread, changes_all, inner, is_script, keys_of, named, needs_others},
        reply::Reply,
    },
    entry::{
        apply::{Host, NoHost},
        batch::{Element, Header, Step},
    },
    state::{division::Division, holds::Part, keyspace::Keyspace, waiters::WaiterId},
};

/// What is to become of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// It runs.
    Free,
    /// It runs, and may turn out to look up what it may not.
    MayStray,
    /// It needs other shards.
    Strays,
    /// It meets a hold.
    Stopped,
}

impl Keyspace {
    /// What is to become of an element, as far as that shows before it runs.
    pub(super) fn way_of(&self, element: &Element<'_>) -> Way {
        let (mut may_stray, mut strays) = (false, false);
        for args in lines(element).map(inner) {
            let Some(command) = named(args) else { continue };
            if self.has_holds() && self.needs_held(command, args) {
                return Way::Stopped;
            }
            may_stray |= is_script(command);
            strays |= self.is_elsewhere(command, args);
        }
        // What concerns all keys cannot be undone.
        let is_wide = |args| named(args).is_some_and(|command| needs_others(command, args));
        if element.watched().any(|key| self.holds.has(key)) {
            Way::Stopped
        } else if strays
            || element.watched().any(|key| !self.owns(key))
            || may_stray && lines(element).map(inner).any(is_wide)
        {
            Way::Strays
        } else if may_stray {
            Way::MayStray
        } else {
            Way::Free
        }
    }

    /// Whether an element would meet a hold now.
    #[must_use]
    pub fn would_stop(&self, element: &Element<'_>) -> bool {
        self.has_holds() && self.way_of(element) == Way::Stopped
    }

    /// The same for the command of a job.
    pub(super) fn way_of_line(&self, args: &[&[u8]]) -> Way {
        if self.holds.is_empty() && self.division.is_none() {
            return Way::Free;
        }
        self.way_of(&Element::Command { user: 0, follows: false, db: 0, args: args.into() })
    }

    /// Carries out an element that may stray, and returns the hash of the replies; `None` if it has, and nothing has happened.
    pub(super) fn apply_or_undo(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> Option<u64> {
        self.begin_undo();
        let strayed = self.strayed();
        if let Element::Transaction { .. } = element {
            // Some of its steps may be the session's, which cannot be undone: it is tried before anybody listens.
            self.apply_one(n, element, header, hash, &mut NoHost);
            self.undo();
            return (!strayed.load(Relaxed)).then(|| self.apply_one(n, element, header, hash, host));
        }
        let hash = self.apply_one(n, element, header, hash, &mut Retractable { host, strayed: &strayed });
        if strayed.load(Relaxed) {
            self.undo();
            return None;
        }
        self.end_undo();
        Some(hash)
    }

    /// Notes that an element was stopped: what it needs is kept for it (R33).
    pub(super) fn note_stopped(&mut self, element: &Element<'_>) {
        self.holds.stopped(needed(element), self.time_ms());
    }

    /// Notes that an element runs.
    pub(super) fn note_served(&mut self, element: &Element<'_>) {
        if !self.holds.wishes.is_empty() {
            self.holds.served(&needed(element));
        }
    }
}

/// Takes back what was written for an element that has strayed.
struct Retractable<'a> {
    host: &'a mut dyn Host,
    strayed: &'a Arc<AtomicBool>,
}

impl Host for Retractable<'_> {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.host.reply(n, &mut |reply| {
            let mark = reply.mark();
            run(reply);
            if self.strayed.load(Relaxed) {
                reply.rollback(mark);
            }
        });
    }

    fn waits(&mut self, n: usize, waiter: WaiterId, timeout_ms: u64) {
        self.host.waits(n, waiter, timeout_ms);
    }

    fn debug_sleep(&mut self, ms: u64) {
        if !self.strayed.load(Relaxed) {
            self.host.debug_sleep(ms);
        }
    }
}

/// Whether only Quorate itself writes this, which is never stopped.
pub(super) fn is_internal(element: &Element<'_>) -> bool {
    matches!(element, Element::Command { args, .. } if args[0].first() == Some(&0) && !changes_all(args) && args[0] != b"\0extract")
}

/// The command lines of an element.
pub(super) fn lines<'e>(element: &'e Element<'_>) -> impl Iterator<Item = &'e [&'e [u8]]> {
    let (command, steps) = match element {
        Element::Command { args, .. } => (Some(&args[..]), &[][..]),
        Element::Transaction { steps, .. } => (None, &steps[..]),
    };
    let steps = steps.iter().filter_map(|step| match step {
        Step::Command { args, .. } => Some(&args[..]),
        Step::Local(_) => None,
    });
    command.into_iter().chain(steps)
}

/// What an element needs, as far as it says.
fn needed(element: &Element<'_>) -> Part {
    let is_wide = |args| named(args).is_some_and(|command| needs_others(command, args));
    Part {
        whole: lines(element).map(inner).any(is_wide),
        keys: element.keys().chain(element.watched()).map(Into::into).collect(),
    }
}

impl Element<'_> {
    /// Its command lines.
    pub fn lines(&self) -> impl Iterator<Item = &[&[u8]]> {
        lines(self)
    }

    /// The keys that they name.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        lines(self).flat_map(keys_of)
    }

    /// The keys that it watches.
    pub fn watched(&self) -> impl Iterator<Item = &[u8]> {
        let watches = match self {
            Self::Command { .. } => &[][..],
            Self::Transaction { watches, .. } => watches,
        };
        watches.iter().map(|watch| watch.key)
    }

    /// The shards that it needs, as far as that shows before it runs.
    #[must_use]
    pub fn spread(&self, division: &Division) -> Spread {
        let watched = self.watched().map(|key| Spread::One(division.shard_of(key)));
        lines(self)
            .map(|args| division.spread_of_line(args))
            .chain(watched)
            .fold(Spread::Anywhere, Spread::and)
    }
}
