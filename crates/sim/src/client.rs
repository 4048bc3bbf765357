//! A RESP client for simulated nodes.

use std::collections::VecDeque;
use std::io;

use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};

use crate::stream::ClientStream;

/// A value that a client receives.
#[derive(Debug, Clone, PartialEq)]
pub enum Incoming {
    /// The reply to the oldest command in flight.
    Reply(Value),
    /// A RESP3 push: a message, an invalidation or a subscription confirmation.
    Push(Vec<Value>),
}

/// A connection to a node, driven from outside the world. It never retries, so it sees any error that a
/// failover causes (R15).
pub struct SimClient {
    stream: ClientStream,
    decoder: ValueDecoder,
    replies: VecDeque<Value>,
    in_flight: usize,
}

impl SimClient {
    pub(crate) fn new(stream: ClientStream) -> Self {
        let decoder = ValueDecoder::new(ValueLimits::default());
        Self { stream, decoder, replies: VecDeque::new(), in_flight: 0 }
    }

    /// Sends a command without waiting for earlier replies.
    pub fn send(&mut self, args: &[&[u8]]) {
        self.send_all(&[args]);
    }

    /// Sends a pipeline in one write.
    pub fn send_all(&mut self, commands: &[&[&[u8]]]) {
        let mut bytes = Vec::new();
        for args in commands {
            encode_command(&mut bytes, args);
            self.in_flight += 1;
        }
        self.stream.send(&bytes);
    }

    /// Sends a command that produces only pushes, such as SUBSCRIBE in RESP3.
    pub fn send_for_pushes(&mut self, args: &[&[u8]]) {
        self.send(args);
        self.in_flight -= 1;
    }

    /// The next reply or push, if one has arrived.
    ///
    /// # Panics
    /// If the data is not valid RESP.
    pub fn receive(&mut self) -> Option<Incoming> {
        match self.value()? {
            Value::Push(parts) => Some(Incoming::Push(parts)),
            reply => {
                self.in_flight = self.in_flight.checked_sub(1).expect("a reply for each command");
                Some(Incoming::Reply(reply))
            }
        }
    }

    /// The next value of any kind, for callers that match replies themselves: in RESP2 a message looks like a
    /// reply.
    ///
    /// # Panics
    /// If the data is not valid RESP.
    pub fn value(&mut self) -> Option<Value> {
        self.decoder.feed(&self.stream.received());
        while let Some(value) = self.decoder.next().expect("the node speaks RESP") {
            self.replies.push_back(value);
        }
        self.replies.pop_front()
    }

    /// The next reply, if it has arrived. Pushes before it are discarded.
    pub fn reply(&mut self) -> Option<Value> {
        loop {
            if let Incoming::Reply(reply) = self.receive()? {
                return Some(reply);
            }
        }
    }

    /// The number of commands in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether the connection was established; it may have closed since.
    pub fn is_connected(&mut self) -> bool {
        self.stream.is_connected()
    }

    /// How the connection closed, if it has. Earlier replies can still be read.
    pub fn ended(&mut self) -> Option<&io::Result<()>> {
        self.stream.ended()
    }
}
