//! The events that applying an entry produces for the rest of the node: pub/sub messages, keyspace
//! notifications, and invalidations for client-side caching (R18).
//!
//! Events are not in the state, the digests or snapshots. Each node notifies its own clients from its own
//! apply. A node declares which events it needs; if it needs none, the cost is one branch.

use bitflags::bitflags;
use quorate_inject::{Bug, is_injected};

use super::change_capture::CaptureBuffer;

bitflags! {
    /// The flags of `notify-keyspace-events`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct NotifyFlags: u32 {
        /// `K`: publish on a channel named after the key.
        const KEYSPACE = 1;
        /// `E`: publish on a channel named after the event.
        const KEYEVENT = 1 << 1;
        /// `g`: generic commands.
        const GENERIC = 1 << 2;
        /// `$`
        const STRING = 1 << 3;
        /// `l`
        const LIST = 1 << 4;
        /// `s`
        const SET = 1 << 5;
        /// `h`
        const HASH = 1 << 6;
        /// `z`
        const SORTED_SET = 1 << 7;
        /// `x`: keys that expire.
        const EXPIRED = 1 << 8;
        /// `e`: evicted keys.
        const EVICTED = 1 << 9;
        /// `t`
        const STREAM = 1 << 10;
        /// `n`: new keys. `A` does not include it.
        const NEW = 1 << 11;
        /// `d`: JSON documents and filters, which are module types in Redis.
        const MODULE = 1 << 12;
        /// `S`: publish the affected fields or members on a channel named after the key.
        const SUBKEYSPACE = 1 << 13;
        /// `T`: the same, on a channel named after the event.
        const SUBKEYEVENT = 1 << 14;
        /// `I`: publish on one channel for each field or member.
        const SUBKEYSPACEITEM = 1 << 15;
        /// `V`: publish on a channel named after the event and the key.
        const SUBKEYSPACEEVENT = 1 << 16;
        /// `S`, `T`, `I` and `V`.
        const SUBKEYS = 0b1111 << 13;
        /// `A`: all but `n` and `m`.
        const ALL = Self::GENERIC.bits() | Self::STRING.bits() | Self::LIST.bits() | Self::SET.bits()
            | Self::HASH.bits() | Self::SORTED_SET.bits() | Self::EXPIRED.bits() | Self::EVICTED.bits()
            | Self::STREAM.bits() | Self::MODULE.bits();
    }
}

/// The letters of the classes, in the order in which CONFIG GET shows them.
const LETTERS: [(char, NotifyFlags); 17] = [
    ('g', NotifyFlags::GENERIC),
    ('$', NotifyFlags::STRING),
    ('l', NotifyFlags::LIST),
    ('s', NotifyFlags::SET),
    ('h', NotifyFlags::HASH),
    ('z', NotifyFlags::SORTED_SET),
    ('x', NotifyFlags::EXPIRED),
    ('e', NotifyFlags::EVICTED),
    ('t', NotifyFlags::STREAM),
    ('d', NotifyFlags::MODULE),
    ('n', NotifyFlags::NEW),
    ('K', NotifyFlags::KEYSPACE),
    ('E', NotifyFlags::KEYEVENT),
    ('S', NotifyFlags::SUBKEYSPACE),
    ('T', NotifyFlags::SUBKEYEVENT),
    ('I', NotifyFlags::SUBKEYSPACEITEM),
    ('V', NotifyFlags::SUBKEYSPACEEVENT),
];

impl NotifyFlags {
    /// Parses a value of `notify-keyspace-events`. Returns `None` if it has an unknown letter.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let of = |letter| match letter {
            'A' => Some(Self::ALL),
            _ => LETTERS.iter().find(|(known, _)| *known == letter).map(|(_, events)| *events),
        };
        text.chars().try_fold(Self::empty(), |all, letter| Some(all | of(letter)?))
    }

    /// Formats the flags in the same order as Redis.
    #[must_use]
    pub fn text(self) -> String {
        let mut text = String::new();
        let all = self.contains(Self::ALL);
        if all {
            text.push('A');
        }
        let shown =
            LETTERS.iter().filter(|(_, class)| self.contains(*class) && !(all && Self::ALL.contains(*class)));
        text.extend(shown.map(|(letter, _)| letter));
        text
    }

    /// Whether anything is published. That takes at least one event class and one kind of channel.
    #[must_use]
    pub fn any(self) -> bool {
        let channels = Self::KEYSPACE | Self::KEYEVENT | Self::SUBKEYS;
        self.intersects(channels) && self.intersects(!channels)
    }
}

/// Which events a node needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    /// Pub/sub messages and keyspace notifications, because a client has subscribed.
    pub messages: bool,
    /// Changed keys, because a client uses client-side caching.
    pub keys: bool,
}

/// An event that apply produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceEvent {
    /// A transaction or a script published a message.
    Message {
        /// The channel.
        channel: Box<[u8]>,
        /// The payload.
        message: Box<[u8]>,
        /// Whether it is a shard channel (SPUBLISH).
        sharded: bool,
    },
    /// A keyspace notification.
    Notification {
        /// The database.
        db: usize,
        /// The event name, such as `lpush`.
        event: &'static str,
        /// The key.
        key: Box<[u8]>,
        /// The kinds of channels to publish it on.
        on: NotifyFlags,
    },
    /// A key was changed, created or deleted.
    Changed {
        /// The database.
        db: usize,
        /// The key.
        key: Box<[u8]>,
        /// The element of the entry that made the change, from 0. `None` for expiry.
        by: Option<usize>,
        /// The number of key changes recorded before this one. The meter of a read gets the same counter, so
        /// the two can be ordered.
        at: u64,
    },
    /// Any key may have changed: FLUSHALL, FLUSHDB, SWAPDB.
    AnyChanged,
}

/// The byte limit for the events of one entry. Further messages are dropped, since delivery is at most once
/// (R18). Further key changes collapse into a single "any key may have changed".
const EVENT_BYTES_MAX: usize = 64 << 20;
/// The fixed overhead of one event.
const ITEM_BYTES: usize = 64;

/// Collects the events of an entry.
#[derive(Debug, Default)]
pub(crate) struct EventBuffer {
    interest: Interest,
    /// The value of `notify-keyspace-events`.
    pub(crate) notify_flags: NotifyFlags,
    /// Change data capture, which every replica performs regardless of `interest`.
    pub(crate) cdc: CaptureBuffer,
    /// The element that is being applied.
    element: Option<usize>,
    buffered: Vec<KeyspaceEvent>,
    /// The size of the buffered messages and notifications.
    message_bytes: usize,
    /// The size of the buffered key changes.
    changed_bytes: usize,
    /// The total number of key changes recorded.
    changes: u64,
    /// The total number of messages and notifications dropped at the byte limit.
    dropped: u64,
}

/// The events from before an element that may be rolled back.
#[derive(Debug)]
pub(crate) struct SavedEvents {
    buffered: Vec<KeyspaceEvent>,
    message_bytes: usize,
    changed_bytes: usize,
    changes: u64,
    dropped: u64,
}

impl EventBuffer {
    /// The memory of the buffered events.
    pub(crate) fn bytes(&self) -> usize {
        self.message_bytes + self.changed_bytes
    }

    /// Moves the buffered events out, so that later events can be rolled back.
    pub(crate) fn save(&mut self) -> SavedEvents {
        let (message_bytes, changed_bytes) = (self.message_bytes, self.changed_bytes);
        let buffered = std::mem::take(&mut self.buffered);
        SavedEvents { buffered, message_bytes, changed_bytes, changes: self.changes, dropped: self.dropped }
    }

    /// Puts the saved events back in front of the later ones or, if `undone`, in place of them.
    pub(crate) fn restore(&mut self, mut saved: SavedEvents, undone: bool) {
        if undone {
            (self.message_bytes, self.changed_bytes) = (saved.message_bytes, saved.changed_bytes);
            (self.changes, self.dropped) = (saved.changes, saved.dropped);
        } else {
            saved.buffered.append(&mut self.buffered);
        }
        self.buffered = saved.buffered;
    }

    pub(crate) fn set_interest(&mut self, interest: Interest) {
        self.interest = interest;
    }

    pub(crate) fn interest(&self) -> Interest {
        self.interest
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Attributes the following changes to this element of the entry.
    pub(crate) fn begin(&mut self, element: Option<usize>) {
        self.element = element;
    }

    pub(crate) fn element(&self) -> Option<usize> {
        self.element
    }

    pub(crate) fn message(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        if self.interest.messages && self.has_room(channel.len() + message.len()) {
            self.buffered.push(KeyspaceEvent::Message {
                channel: channel.into(),
                message: message.into(),
                sharded,
            });
        }
    }

    pub(crate) fn event(&mut self, class: NotifyFlags, event: &'static str, db: usize, key: &[u8]) {
        self.cdc.event(class, event, db, key);
        if self.interest.messages && self.notify_flags.contains(class) {
            let on = self.notify_flags & (NotifyFlags::KEYSPACE | NotifyFlags::KEYEVENT);
            if !on.is_empty() && self.has_room(key.len()) {
                self.buffered.push(KeyspaceEvent::Notification { db, event, key: key.into(), on });
            }
        }
    }

    /// Publishes the subkey notifications that name the fields or members of an event.
    #[inline]
    pub(crate) fn members<'a>(
        &mut self,
        class: NotifyFlags,
        event: &str,
        db: usize,
        key: &[u8],
        members: impl Iterator<Item = &'a [u8]>,
    ) {
        if self.interest.messages
            && self.notify_flags.intersects(NotifyFlags::SUBKEYS)
            && self.notify_flags.contains(class)
        {
            self.publish_members(event.as_bytes(), db, key, &members.collect::<Vec<_>>());
        }
    }

    #[cold]
    fn publish_members(&mut self, event: &[u8], db: usize, key: &[u8], members: &[&[u8]]) {
        let counted = |name: &[u8]| [format!("{}:", name.len()).as_bytes(), name].concat();
        let channel = |kind: &str, rest: &[&[u8]]| {
            [format!("__subkey{kind}@{db}__:").into_bytes(), rest.concat()].concat()
        };
        let list = members.iter().map(|member| counted(member)).collect::<Vec<_>>().join(&b',');
        if self.notify_flags.contains(NotifyFlags::SUBKEYSPACE) {
            self.message(&channel("space", &[key]), &[event, b"|", &list].concat(), false);
        }
        if self.notify_flags.contains(NotifyFlags::SUBKEYEVENT) {
            self.message(&channel("event", &[event]), &[&counted(key)[..], b"|", &list].concat(), false);
        }
        if self.notify_flags.contains(NotifyFlags::SUBKEYSPACEITEM) && !key.contains(&b'\n') {
            let dropped = self.dropped;
            for member in members {
                // Once the buffer is full, avoid copying a long key for each member.
                match self.dropped == dropped {
                    true => self.message(&channel("spaceitem", &[key, b"\n", member]), event, false),
                    false => self.dropped += 1,
                }
            }
        }
        if self.notify_flags.contains(NotifyFlags::SUBKEYSPACEEVENT) {
            self.message(&channel("spaceevent", &[event, b"|", key]), &list, false);
        }
    }

    pub(crate) fn changed(&mut self, db: usize, key: &[u8]) {
        if self.interest.keys && self.changed_bytes <= EVENT_BYTES_MAX {
            self.changed_bytes += ITEM_BYTES + key.len();
            if self.changed_bytes > EVENT_BYTES_MAX {
                self.buffered.retain(|buffered| !matches!(buffered, KeyspaceEvent::Changed { .. }));
                self.buffered.push(KeyspaceEvent::AnyChanged);
            } else {
                let (by, at) = (self.element, self.changes);
                self.buffered.push(KeyspaceEvent::Changed { db, key: key.into(), by, at });
                self.changes += 1;
            }
        }
    }

    /// Records that any key may have changed. Repeats are merged, since FLUSHALL reports it for each
    /// database.
    pub(crate) fn any_changed(&mut self) {
        let is_recorded = self.buffered.last() == Some(&KeyspaceEvent::AnyChanged);
        let is_silent = is_injected(Bug::FlushNotInvalidated);
        if self.interest.keys && !is_silent && !is_recorded && self.changed_bytes <= EVENT_BYTES_MAX {
            self.buffered.push(KeyspaceEvent::AnyChanged);
        }
    }

    /// Adds the events that another buffer has collected for the current element.
    pub(crate) fn extend(&mut self, events: Vec<KeyspaceEvent>) {
        for event in events {
            match &event {
                KeyspaceEvent::Message { channel, message, sharded } => {
                    self.message(channel, message, *sharded)
                }
                KeyspaceEvent::Notification { key, .. } if self.has_room(key.len()) => {
                    self.buffered.push(event)
                }
                KeyspaceEvent::Notification { .. } => {}
                KeyspaceEvent::Changed { db, key, .. } => self.changed(*db, key),
                KeyspaceEvent::AnyChanged => self.any_changed(),
            }
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.buffered.len()
    }

    pub(crate) fn take(&mut self) -> Vec<KeyspaceEvent> {
        (self.message_bytes, self.changed_bytes) = (0, 0);
        std::mem::take(&mut self.buffered)
    }

    /// Takes the events and resets the change counter, so that a read in a workspace is older than every
    /// change that a shard reports.
    pub(crate) fn take_on_workspace(&mut self) -> Vec<KeyspaceEvent> {
        self.changes = 0;
        self.take()
    }

    /// Accounts for a message or notification. Returns false if it must be dropped.
    fn has_room(&mut self, bytes: usize) -> bool {
        let after = self.message_bytes + ITEM_BYTES + bytes;
        // The first one always fits, whatever its size.
        if self.message_bytes > 0 && after > EVENT_BYTES_MAX {
            self.dropped += 1;
            return false;
        }
        self.message_bytes = after;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_read_and_shown_as_redis_does() {
        for (text, shown) in [
            ("", ""),
            ("KEA", "AKE"),
            ("Kx", "xK"),
            ("Elg", "glE"),
            ("g$lshzxetd", "A"),
            ("AKEn", "AnKE"),
            ("Kn", "nK"),
        ] {
            assert_eq!(NotifyFlags::parse(text).expect("known letters").text(), shown, "{text}");
        }
        assert_eq!(NotifyFlags::parse("KEq"), None);
    }

    #[test]
    fn nothing_is_published_without_a_kind_of_channel_and_a_class() {
        assert!(!NotifyFlags::parse("A").expect("known").any());
        assert!(!NotifyFlags::parse("KE").expect("known").any());
        assert!(NotifyFlags::parse("Kg").expect("known").any());
    }

    #[test]
    fn only_what_is_wanted_is_collected() {
        let mut buffer =
            EventBuffer { notify_flags: NotifyFlags::parse("KEg").expect("known"), ..EventBuffer::default() };
        let emit = |buffer: &mut EventBuffer| {
            buffer.message(b"c", b"m", false);
            buffer.event(NotifyFlags::GENERIC, "del", 0, b"k");
            buffer.event(NotifyFlags::LIST, "lpush", 0, b"k");
            buffer.changed(0, b"k");
            buffer.any_changed();
            buffer.take().len()
        };
        assert_eq!(emit(&mut buffer), 0);
        buffer.set_interest(Interest { messages: true, keys: false });
        assert_eq!(emit(&mut buffer), 2, "the message and one event");
        buffer.set_interest(Interest { messages: false, keys: true });
        assert_eq!(emit(&mut buffer), 2);
    }

    #[test]
    fn the_events_of_an_entry_are_bounded() {
        let mut buffer =
            EventBuffer { notify_flags: NotifyFlags::parse("KEg").expect("known"), ..EventBuffer::default() };
        buffer.set_interest(Interest { messages: true, keys: true });
        let long = vec![b'x'; EVENT_BYTES_MAX / 4];
        for _ in 0..10 {
            buffer.message(b"c", &long, false);
            buffer.changed(0, &long);
        }
        buffer.any_changed();
        let buffered = buffer.take();
        let messages =
            buffered.iter().filter(|buffered| matches!(buffered, KeyspaceEvent::Message { .. })).count();
        assert_eq!((messages, buffer.dropped()), (3, 7));
        let keys: Vec<_> =
            buffered.iter().filter(|buffered| !matches!(buffered, KeyspaceEvent::Message { .. })).collect();
        assert_eq!(keys, [&KeyspaceEvent::AnyChanged], "no changed key goes unreported");
        buffer.changed(0, b"k");
        assert_eq!(buffer.take().len(), 1, "the next entry starts with an empty buffer");
        buffer.message(b"c", &vec![b'x'; 2 * EVENT_BYTES_MAX], false);
        assert_eq!(buffer.take().len(), 1, "the first message fits whatever its size");
    }
}
