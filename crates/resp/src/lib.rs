//! The Redis protocol, RESP2 and RESP3: encoding and decoding.
//!
//! A server needs two types. [`Decoder`] parses client input into [`Request`]s. A request is a list of byte
//! strings that borrows from the decoder's buffer, so there is no allocation per command. [`Writer`] appends
//! replies to a byte vector in the [`Protocol`] of the connection.
//!
//! A client needs the reverse: [`encode_command`] writes a command, and [`ValueDecoder`] parses replies into
//! [`Value`]s.
//!
//! The crate does no I/O. The caller passes bytes to [`Decoder::feed`] or reads directly into
//! [`Decoder::buffer`]. Both decoders are incremental: a message may arrive in any number of fragments
//! without being parsed twice. Both bound their memory: it follows the bytes that a peer actually sends, not
//! the lengths that it announces, up to configured limits.
//!
//! The modules are `request`, `split` and `inline` (commands), `reply` (the writer), `value` and
//! `value_decoder` (the client side), `number` (integers and doubles), `reply_scanner` (the ends of relayed
//! replies) and `inbox` (the input buffer).
//!
//! ```
//! use quorate_resp::{Decoder, Limits, Protocol, Writer};
//!
//! let mut decoder = Decoder::new(Limits::default());
//! decoder.feed(b"*2\r\n$4\r\nECHO\r\n$2\r\nhi\r\n");
//! let mut out = Vec::new();
//! while let Some(request) = decoder.next()? {
//!     Writer::new(&mut out, Protocol::Resp2).bulk(request.get(1).unwrap_or_default());
//! }
//! assert_eq!(out, b"$2\r\nhi\r\n");
//! # Ok::<(), quorate_resp::ProtocolError>(())
//! ```

mod inbox;
mod inline;
mod number;
mod reply;
mod reply_scanner;
mod request;
mod split;
mod value;
mod value_decoder;

pub use inline::words;
pub use number::{DoubleText, parse_integer};
pub use reply::Writer;
pub use reply_scanner::ReplyScanner;
pub use request::{
    ARGS_MAX, Args, BULK_BYTES_MAX, Decoder, INLINE_BYTES_MAX, Limits, ProtocolError, QUERY_BYTES_MAX,
    Request, UNAUTHENTICATED_ARGS_MAX, UNAUTHENTICATED_BULK_BYTES_MAX,
};
pub use split::{Split, split_request};
pub use value::{Value, encode_command};
pub use value_decoder::{ValueDecoder, ValueError, ValueLimits};

/// The protocol version of a connection, which `HELLO` selects.
///
/// It affects only replies. Requests are the same in both versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// The default for a new connection.
    #[default]
    Resp2,
    /// Adds maps, sets, doubles, booleans, pushes and a dedicated null.
    Resp3,
}
