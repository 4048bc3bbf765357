//! The input buffer that both decoders use.

use bytes::BytesMut;

/// The space reserved for a read, in bytes. At least half of it is always free.
const READ_BYTES: usize = 16 * 1024;

/// A larger buffer is freed as soon as it is no longer needed, so that one large message does not pin memory
/// on an idle connection.
const RETAINED_BYTES_MAX: usize = 64 * 1024;

/// A byte queue: the network appends at the back, and a decoder consumes from the front.
///
/// Consuming only advances `start`. The unread bytes are moved to the front once at least as many have been
/// consumed. Moving therefore costs O(1) per byte received, however little the caller consumes at a time.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    bytes: BytesMut,
    /// The bytes before this offset have been consumed.
    start: usize,
}

impl Inbox {
    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub(crate) fn unread_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// The allocated size in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Consumes `count` bytes from the front.
    pub(crate) fn consume(&mut self, count: usize) {
        assert!(count <= self.len(), "consumed more than was received");
        self.start += count;
        if self.start == self.bytes.len() {
            self.compact();
        }
    }

    /// The buffer, for a read to append to.
    pub(crate) fn back(&mut self) -> &mut BytesMut {
        self.compact();
        if self.bytes.capacity() - self.bytes.len() < READ_BYTES / 2 {
            self.bytes.reserve(READ_BYTES);
        }
        &mut self.bytes
    }

    /// Reserves `bytes` bytes, plus space for the last read. Without that extra space, the buffer would
    /// double just before the end.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.back().reserve(bytes + READ_BYTES);
    }

    /// The most bytes that are copied to make space for a read, and for `bytes` more.
    pub(crate) fn bytes_to_move(&self, bytes: usize) -> usize {
        let is_full = self.bytes.capacity() - self.bytes.len() < bytes + READ_BYTES;
        if self.start >= self.len() {
            self.len()
        } else if is_full {
            self.bytes.len()
        } else {
            0
        }
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.compact();
        self.bytes.extend_from_slice(bytes);
    }

    fn compact(&mut self) {
        let kept = self.len();
        if self.start < kept || (self.start == 0 && kept > 0) {
            return;
        }
        if self.bytes.capacity() > RETAINED_BYTES_MAX && kept <= RETAINED_BYTES_MAX / 4 {
            self.bytes = BytesMut::from(&self.bytes[self.start..]);
        } else if self.start > 0 {
            self.bytes.copy_within(self.start.., 0);
            self.bytes.truncate(kept);
        }
        self.start = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_takes_from_a_large_buffer_do_not_move_it_each_time() {
        let mut inbox = Inbox::default();
        inbox.append(&[7; 1000]);
        inbox.consume(400);
        inbox.append(&[]);
        assert_eq!(inbox.start, 400, "moving 600 bytes after consuming 400 would be quadratic");
        inbox.consume(200);
        inbox.append(&[8]);
        assert_eq!(inbox.start, 0);
        assert_eq!((inbox.len(), inbox.unread()[400]), (401, 8));
    }

    #[test]
    fn a_large_buffer_is_given_back_even_when_a_little_is_left_in_it() {
        let mut inbox = Inbox::default();
        inbox.append(&vec![1; 10 << 20]);
        inbox.append(b"rest");
        inbox.consume(10 << 20);
        assert_eq!(inbox.back(), b"rest".as_slice());
        assert!(inbox.capacity() <= RETAINED_BYTES_MAX, "{}", inbox.capacity());
    }

    #[test]
    fn every_growth_is_predicted() {
        let (mut inbox, mut predicted) = (Inbox::default(), 0);
        for _ in 0..1000 {
            let (capacity, len, moved) = (inbox.capacity(), inbox.len(), inbox.bytes_to_move(0));
            inbox.back().extend_from_slice(&[7; 8000]);
            assert!(inbox.capacity() == capacity || moved == len);
            predicted += usize::from(moved > 0);
        }
        assert!(predicted < 30, "{predicted}");
    }

    #[test]
    fn what_is_announced_fits_without_growing_again() {
        let mut inbox = Inbox::default();
        inbox.append(b"begun");
        inbox.reserve(10 << 20);
        let capacity = inbox.capacity();
        for _ in 0..10 << 10 {
            inbox.back().extend_from_slice(&[7; 1024]);
        }
        inbox.back();
        assert_eq!(inbox.capacity(), capacity);
        assert!(capacity < (10 << 20) + 64 * 1024, "{capacity}");
    }

    #[test]
    fn a_read_always_finds_room_and_small_remainders_do_not_grow_the_buffer() {
        let mut inbox = Inbox::default();
        for _ in 0..1000 {
            let back = inbox.back();
            assert!(back.capacity() - back.len() >= READ_BYTES / 2);
            inbox.append(&[0; 100]);
            inbox.consume(inbox.len() - 3);
        }
        assert!(inbox.capacity() <= 2 * READ_BYTES, "{}", inbox.capacity());
    }
}
