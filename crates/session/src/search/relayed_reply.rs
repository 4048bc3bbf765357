//! The reply of a transaction or script that another node has executed.
//!
//! Only the client's node can execute steps such as CLIENT GETNAME. The other node therefore leaves their
//! replies out, and appends their places: the offset and the number of each step, and then the count, all as
//! little-endian 64-bit integers.

use quorate_keyspace::{CommandError, Host, NO_MEMORY_FOR_REPLY, Reply};
use quorate_replica::Client as _;

use crate::connection::Connection;

const WORD_BYTES: usize = size_of::<u64>();

/// Collects a reply in the output of a connection that has no socket.
pub(super) struct Recorder<'a> {
    connection: &'a Connection,
    places: Vec<[u64; 2]>,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(connection: &'a Connection) -> Self {
        Self { connection, places: Vec::new() }
    }

    pub(super) fn finish(self) -> Result<Vec<u8>, CommandError> {
        // A connection closes when it has no memory for a reply, and discards the rest.
        if self.connection.closing.get() {
            return Err(NO_MEMORY_FOR_REPLY);
        }

        let mut bytes = self.connection.output.buffer.take();
        let count = self.places.len() as u64;
        bytes.extend(self.places.into_iter().flatten().chain([count]).flat_map(u64::to_le_bytes));
        Ok(bytes)
    }
}

impl Host for Recorder<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write(&mut |reply| run(reply.unhashed()));
    }

    fn local(&mut self, _: usize, number: u64) {
        self.places.push([self.connection.output.buffer.borrow().len() as u64, number]);
    }
}

/// Passes the result of [`Recorder::finish`] to `host`, with the local steps in their places.
pub(super) fn replay(recorded: &[u8], host: &mut dyn Host) {
    let (rest, count) = recorded.split_last_chunk().expect("a recording ends with a count");
    let (replies, places) = rest.split_at(rest.len() - 2 * WORD_BYTES * u64::from_le_bytes(*count) as usize);

    let mut written = 0;
    for [offset, number] in places.as_chunks::<WORD_BYTES>().0.as_chunks::<2>().0 {
        let offset = u64::from_le_bytes(*offset) as usize;
        host.reply(0, &mut |reply| reply.raw(&replies[written..offset]));
        host.local(0, u64::from_le_bytes(*number));
        written = offset;
    }
    host.reply(0, &mut |reply| reply.raw(&replies[written..]));
}
