//! The subscriber counts that precede a command that may publish, as the internal command `\0listeners`.
//!
//! Apply keeps the counts until the next announcement or the end of the entry. They are meant for one
//! command, so the outbox moves them with that command, and cancels them before any other.

use quorate_keyspace::Element;
use quorate_keyspace::acl::NODE_USER;

use super::parked::payload_of;

const NAME: &[u8] = b"\0listeners";

/// An announcement, as a payload with one element.
pub(crate) struct Announcement(pub(super) Vec<u8>);

impl Announcement {
    /// Each of the counts is a subscription kind, a name and a number.
    pub(crate) fn of(counts: &[[Vec<u8>; 3]]) -> Self {
        let words = counts.iter().flatten().map(Vec::as_slice);
        let args = std::iter::once(NAME).chain(words).collect();
        Self(payload_of(&Element::Command { user: NODE_USER, follows: false, db: 0, args }))
    }

    /// Announces that there are no subscribers. The command needs at least one count.
    pub(super) fn nobody() -> Self {
        Self::of(&[[b"c".to_vec(), Vec::new(), b"0".to_vec()]])
    }

    /// The announcement that this element is, if it is one.
    pub(super) fn parse(element: &Element<'_>) -> Option<Self> {
        let is_one = matches!(element, Element::Command { user: NODE_USER, args, .. } if args[0] == NAME);
        is_one.then(|| Self(payload_of(element)))
    }
}
