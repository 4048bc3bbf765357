//! The layout of each RDB value type. A file does not store the length of a value, so the parser walks the
//! layout to find its end. Interpreting the value is left to `RESTORE`.

use std::io::Read;

use Shape::{Bytes, Each, Lengths, Score, Text};

use super::input::Input;

/// One element of a layout.
pub(super) enum Shape {
    Bytes(u64),
    Lengths(u8),
    Text,
    /// A score as text, after a length byte.
    Score,
    /// A count, followed by that many repetitions of these elements.
    Each(&'static [Shape]),
}

const TIME: Shape = Bytes(8);
const IDS: Shape = Each(&[Bytes(16)]);
const PENDING: Shape = Each(&[Bytes(16), TIME, Lengths(1)]);
const OLD_CONSUMERS: Shape = Each(&[Text, TIME, IDS]);
const CONSUMERS: Shape = Each(&[Text, TIME, TIME, IDS]);
const GROUPS: Shape = Each(&[Text, Lengths(3), PENDING, CONSUMERS]);
const GROUPS_WITH_NACKED: Shape = Each(&[Text, Lengths(3), PENDING, CONSUMERS, IDS]);
const PRODUCERS: Shape = Each(&[Text, Each(&[Text, Lengths(2)])]);

/// The layout of a type that `RESTORE` accepts unchanged. From type 22 on, Redis and Valkey assign the
/// numbers differently.
pub(super) fn of(kind: u8, is_valkey: bool) -> Option<&'static [Shape]> {
    Some(match (kind, is_valkey) {
        // Ziplists, intsets and listpacks.
        (10..=13 | 16 | 17 | 20, _) | (23, false) => &[Text],
        // Lists and sets.
        (1 | 2 | 14, _) => &[Each(&[Text])],
        (18, _) => &[Each(&[Lengths(1), Text])],
        // Sorted sets and hashes.
        (3, _) => &[Each(&[Text, Score])],
        (5, _) => &[Each(&[Text, Bytes(8)])],
        (4, _) => &[Each(&[Text, Text])],
        // Streams, starting after their nodes and their length.
        (15, _) => &[Lengths(2), Each(&[Text, Lengths(2), PENDING, OLD_CONSUMERS])],
        (19, _) => &[Lengths(7), Each(&[Text, Lengths(3), PENDING, OLD_CONSUMERS])],
        (21, _) => &[Lengths(7), GROUPS],
        (26, false) => &[Lengths(7), GROUPS, Lengths(2), PRODUCERS, Lengths(2)],
        (27, false) => &[Lengths(7), GROUPS_WITH_NACKED, Lengths(2), PRODUCERS, Lengths(2)],
        // Hashes and sets with TTLs on fields or members.
        (22, false) => &[Each(&[Lengths(1), Text, Text])],
        (24, false) => &[TIME, Each(&[Lengths(1), Text, Text])],
        (25 | 34, false) => &[TIME, Text],
        (35, false) => &[TIME, Each(&[Lengths(1), Text])],
        (22, true) => &[Each(&[Text, Text, TIME])],
        (24, true) => &[Each(&[Text, TIME])],
        _ => return None,
    })
}

/// Whether a type that [`of`] knows is a stream.
pub(super) fn is_stream(kind: u8) -> bool {
    matches!(kind, 15 | 19 | 21 | 26 | 27)
}

/// Whether a value is a list, set, sorted set or hash without elements.
pub(super) fn is_empty(kind: u8, value: &[u8]) -> bool {
    const ZIPLIST: &[u8] = b"\x0b\x0b\0\0\0\x0a\0\0\0\0\0\xff";
    const LISTPACK: &[u8] = b"\x07\x07\0\0\0\0\0\xff";
    matches!(
        (kind, value),
        (1..=5 | 14 | 18, [0])
            | (10 | 12 | 13, ZIPLIST)
            | (16 | 17 | 20, LISTPACK)
            | (11, [8, _, _, _, _, 0, 0, 0, 0])
    )
}

impl<R: Read> Input<R> {
    pub(super) fn skip(&mut self, shapes: &[Shape]) -> anyhow::Result<()> {
        for shape in shapes {
            match shape {
                Bytes(len) => _ = self.take(*len)?,
                Lengths(count) => (0..*count).try_for_each(|_| self.length().map(drop))?,
                Text => _ = self.encoded_string()?,
                Score => _ = self.byte().and_then(|len| self.take(if len < 253 { len.into() } else { 0 }))?,
                Each(shapes) => (0..self.length()?).try_for_each(|_| self.skip(shapes))?,
            }
        }
        Ok(())
    }

    /// Skips an array of Redis 8.8: a length, an optional cursor, and for each element an index, a type tag
    /// and the value.
    pub(super) fn skip_array(&mut self) -> anyhow::Result<()> {
        let (count, has_cursor) = (self.length()?, self.length()? != 0);
        self.skip(&[Lengths(has_cursor.into())])?;
        (0..count).try_for_each(|_| {
            self.begin_item();
            let (_place, tag) = (self.length()?, self.length()?);
            self.skip(&[if matches!(tag, 1 | 2) { Bytes(8) } else { Text }])
        })
    }
}
