//! Keyspace notifications (`messages`, R18).
//!
//! Each tested change increments one counter, and finally publishes its number and its effect in the same log
//! entry. A subscriber to both must receive exactly the notifications of a change before its message.
//! Notifications of expiry and eviction may arrive at any point.

use std::collections::BTreeMap;

use crate::{Promise, Violation};

/// The key that counts changes.
const COUNTER: &str = "t:clock";

/// The effect of a change on its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyEffect {
    /// The key was written.
    Set,
    /// The key was deleted.
    Removed,
    /// The key to delete did not exist.
    Nothing,
    /// All keys were flushed or swapped out. There is no notification for this.
    Flushed,
}

/// One message that a subscriber received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A keyspace notification.
    Event {
        /// The name of the event, such as `set`.
        event: String,
        /// The affected key.
        key: String,
    },
    /// The message that a change publishes about itself.
    Change {
        /// The number of the change.
        n: u64,
        /// The affected key.
        key: String,
        /// The effect on the key.
        did: KeyEffect,
    },
    /// The subscriber's node has skipped log entries. After this, one run of changes may be missing.
    Gap,
}

fn violation(what: String) -> Violation {
    Violation::new(Promise::Messages, what)
}

/// The state derived from the messages so far.
#[derive(Default)]
struct Model<'a> {
    last: Option<u64>,
    /// The notifications since the last change.
    events: Vec<(&'a str, &'a str)>,
    /// Whether each key exists, where that is known.
    exists: BTreeMap<&'a str, bool>,
    may_jump: bool,
    had_gap: bool,
}

impl<'a> Model<'a> {
    fn on_event(&mut self, event: &'a str, key: &'a str) -> Result<(), Violation> {
        match (event, key) {
            ("expired" | "evicted", _) => return self.on_removal(event, key),
            // Other events, such as the `expire` after a `set`, are ignored. The counters are set again after
            // a flush.
            ("incrby", COUNTER) | ("set" | "del", _) => self.events.push((event, key)),
            _ => {}
        }
        Ok(())
    }

    /// Handles an expiry or an eviction.
    fn on_removal(&mut self, event: &str, key: &'a str) -> Result<(), Violation> {
        let was_there = self.exists.insert(key, false);
        if was_there == Some(false) && !self.had_gap {
            let last = self.last;
            return Err(violation(format!(
                "{key} was reported as {event} after change {last:?}, but did not exist"
            )));
        }
        Ok(())
    }

    fn on_change(&mut self, n: u64, key: &'a str, did: KeyEffect) -> Result<(), Violation> {
        let is_next = self.last.is_none_or(|last| n == last + 1);
        let jumps = self.may_jump && self.last.is_some_and(|last| n > last);
        if !is_next && !jumps {
            return Err(violation(format!("change {n} was received directly after {:?}", self.last)));
        }
        self.may_jump &= is_next;
        self.last = Some(n);
        let mut events = std::mem::take(&mut self.events);
        if did == KeyEffect::Flushed {
            events.retain(|(event, _)| *event != "set");
        }
        let expected: &[_] = match did {
            KeyEffect::Set => &[("incrby", COUNTER), ("set", key)],
            KeyEffect::Removed => &[("incrby", COUNTER), ("del", key)],
            KeyEffect::Nothing | KeyEffect::Flushed => &[("incrby", COUNTER)],
        };
        if events != expected {
            return Err(violation(format!(
                "change {n} ({did:?} {key}) was notified as {events:?}, not as {expected:?}"
            )));
        }
        let was_there = match did {
            KeyEffect::Set => {
                self.exists.insert(key, true);
                return Ok(());
            }
            KeyEffect::Flushed => {
                self.exists.clear();
                return Ok(());
            }
            KeyEffect::Removed => true,
            KeyEffect::Nothing => false,
        };
        let notified = self.exists.insert(key, false);
        if notified.is_some_and(|notified| notified != was_there) && !self.had_gap {
            return Err(violation(format!(
                "change {n} deleted {key}: {was_there}; according to the notifications, the key existed: \
                 {notified:?}"
            )));
        }
        Ok(())
    }
}

/// Checks the messages of one subscriber, from its first change on. Each change must arrive once, in order,
/// with exactly its own notifications. Only an existing key may expire or be evicted.
///
/// # Errors
/// The first wrong message.
pub fn check_notifications(notices: &[Notice]) -> Result<(), Violation> {
    let mut known = Model::default();
    // The subscription may have started between two messages of one log entry.
    let first = notices.iter().position(|notice| matches!(notice, Notice::Change { .. }));
    for notice in notices.iter().skip(first.map_or(notices.len(), |first| first + 1)) {
        match notice {
            Notice::Event { event, key } => known.on_event(event, key)?,
            Notice::Change { n, key, did } => known.on_change(*n, key, *did)?,
            Notice::Gap => (known.may_jump, known.had_gap) = (true, true),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `-` is a gap, `3 set k` a change, `set:k` an event.
    fn notices(text: &str) -> Vec<Notice> {
        let one = |part: &str| match part.split([' ', ':']).collect::<Vec<_>>()[..] {
            ["-"] => Notice::Gap,
            [event, key] => Notice::Event { event: event.to_owned(), key: key.replace('+', ":") },
            [n, did, key] => {
                let did = match did {
                    "set" => KeyEffect::Set,
                    "del" => KeyEffect::Removed,
                    "none" => KeyEffect::Nothing,
                    _ => KeyEffect::Flushed,
                };
                Notice::Change { n: n.parse().unwrap(), key: key.to_owned(), did }
            }
            ref other => panic!("{other:?}"),
        };
        text.split(", ").map(one).collect()
    }

    const BEGIN: &str = "set:k, 1 set k";
    const SET: &str = "incrby:t+clock, set:k, expire:k, 2 set k";

    #[test]
    fn each_change_is_notified_once() {
        for fine in [
            "",
            "incrby:t+clock",
            "incrby:t+clock, del:k, 3 del k, expired:j",
            "incrby:t+clock, 3 wiped , incrby:t+clock, 4 none k",
            "expired:k, incrby:t+clock, 3 none k",
            "incrby:t+clock, set:t+clock, set:t+told, 3 wiped ",
            "-, incrby:t+clock, del:k, 9 del k",
            "-, incrby:t+clock, 9 none k",
        ] {
            let text = [BEGIN, SET, fine].join(", ");
            let text = text.trim_end_matches(", ");
            check_notifications(&notices(text)).unwrap_or_else(|found| panic!("{text}: {found}"));
        }
        for wrong in [
            "incrby:t+clock, 3 del k",
            "incrby:t+clock, del:k, del:k, 3 del k",
            "del:k, 3 del k",
            "del:k, incrby:t+clock, 3 del k",
            "incrby:t+clock, del:j, 3 del k",
            "incrby:t+clock, 3 set k",
            "incrby:t+clock, 3 none k",
            "incrby:t+clock, del:k, 4 del k",
            "incrby:t+clock, del:k, 2 del k",
            "expired:k, expired:k",
            "expired:k, incrby:t+clock, del:k, 3 del k",
            "-, incrby:t+clock, del:k, 9 del k, incrby:t+clock, set:k, 11 set k",
        ] {
            let found = check_notifications(&notices(&[BEGIN, SET, wrong].join(", "))).unwrap_err();
            assert_eq!(found.promise, Promise::Messages, "{wrong}");
        }
    }
}
