//! A minimal gRPC client for etcd's put and get (RFC 9113, RFC 7541, and gRPC over HTTP/2).
//!
//! It neither compresses its own headers nor parses the server's. A response counts as successful if it has a
//! body.

use std::collections::HashSet;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const FRAME_HEAD_BYTES: usize = 9;

/// The calls of one connection.
pub(crate) struct Calls {
    next: u32,
    input: Vec<u8>,
    /// Open calls that have received a response body.
    answered: HashSet<u32>,
}

impl Calls {
    /// Also writes the connection preface to `out`.
    pub(crate) fn new(out: &mut Vec<u8>) -> Self {
        out.extend(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        frame(out, SETTINGS, 0, 0, &[]);
        // Responses are small, so this flow control window is never exhausted.
        frame(out, WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        Self { next: 1, input: Vec::new(), answered: HashSet::new() }
    }

    pub(crate) fn put(&mut self, out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
        let mut message = Vec::new();
        field(&mut message, 1, key);
        field(&mut message, 2, value);
        self.call(out, b"/etcdserverpb.KV/Put", &message);
    }

    pub(crate) fn get(&mut self, out: &mut Vec<u8>, key: &[u8]) {
        let mut message = Vec::new();
        field(&mut message, 1, key);
        self.call(out, b"/etcdserverpb.KV/Range", &message);
    }

    fn call(&mut self, out: &mut Vec<u8>, path: &[u8], message: &[u8]) {
        // POST and http are entries 3 and 6 of the HPACK static table. The other headers use an indexed name
        // and a literal value.
        let mut head = vec![0x83, 0x86];
        for (name, value) in
            [(&[0x04][..], path), (&[0x01], b"etcd"), (&[0x0f, 31 - 15], b"application/grpc")]
        {
            head.extend(name);
            head.push(value.len() as u8);
            head.extend(value);
        }
        frame(out, HEADERS, END_HEADERS, self.next, &head);
        let mut body = vec![0];
        body.extend((message.len() as u32).to_be_bytes());
        body.extend(message);
        frame(out, DATA, END_STREAM, self.next, &body);
        self.next += 2;
    }

    /// Processes bytes from the server and returns the number of completed calls. Writes SETTINGS and PING
    /// acknowledgements to `out`.
    pub(crate) fn read(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<u64, String> {
        self.input.extend(bytes);
        let (mut at, mut ended) = (0, 0);
        while let Some(head) = self.input.get(at..at + FRAME_HEAD_BYTES) {
            let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let (kind, flags) = (head[3], head[4]);
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            let body = at + FRAME_HEAD_BYTES..at + FRAME_HEAD_BYTES + len;
            let Some(body) = self.input.get(body) else { break };
            match kind {
                DATA => {
                    self.answered.insert(stream);
                }
                SETTINGS if flags & ACK == 0 => frame(out, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => frame(out, PING, ACK, 0, body),
                RESET | GO_AWAY => {
                    return Err(format!(
                        "etcd reset the stream or closed the connection: {}",
                        body.escape_ascii()
                    ));
                }
                _ => {}
            }
            if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                if !self.answered.remove(&stream) {
                    return Err(format!("etcd error: {}", body.escape_ascii()));
                }
                ended += 1;
            }
            at += FRAME_HEAD_BYTES + len;
        }
        self.input.drain(..at);
        Ok(ended)
    }
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, body: &[u8]) {
    out.extend(&(body.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(body);
}

/// Encodes `bytes` as field `number` of a Protocol Buffers message.
fn field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    let mut len = bytes.len();
    while len >= 0x80 {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }
    out.push(len as u8);
    out.extend(bytes);
}
