//! A stateless parser for the requests that client libraries usually send.

use crate::request::{LINE_END_BYTES, short_number};

/// An incomplete request is parsed again when more of it arrives. This bounds the cost.
const ARGS_MAX: usize = 1024;

/// What [`split_request`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// A complete request of this many bytes.
    Request(usize),
    /// Nothing, or the start of a request.
    Incomplete,
    /// Anything else, which is left to a [`Decoder`](crate::Decoder): an inline command, an empty or large
    /// request, or an error.
    Unusual,
}

/// Parses the array of bulk strings at the start of `bytes`, if it has at most `bytes_max` bytes. It calls
/// `arg` with each argument, even if the request then turns out to be incomplete.
#[inline]
pub fn split_request<'a>(bytes: &'a [u8], bytes_max: usize, mut arg: impl FnMut(&'a [u8])) -> Split {
    let (count, mut at) = match header(b'*', bytes) {
        Ok((count @ 1..=ARGS_MAX, used)) => (count, used),
        Ok(_) => return Split::Unusual,
        Err(split) => return split,
    };
    for _ in 0..count {
        let (len, used) = match header(b'$', &bytes[at..]) {
            Ok(header) => header,
            Err(split) => return split,
        };
        let start = at + used;
        at = start + len + LINE_END_BYTES;
        if at > bytes_max {
            return Split::Unusual;
        }
        if at > bytes.len() {
            return Split::Incomplete;
        }
        arg(&bytes[start..start + len]);
    }
    Split::Request(at)
}

/// Parses a line with `marker` and a number. Returns the number and the length of the line.
#[inline]
fn header(marker: u8, bytes: &[u8]) -> Result<(usize, usize), Split> {
    let Some((&first, line)) = bytes.split_first() else { return Err(Split::Incomplete) };
    match short_number(line) {
        _ if first != marker => Err(Split::Unusual),
        Some((number, used)) => Ok((number, 1 + used)),
        None => {
            let digits = line.strip_suffix(b"\r").unwrap_or(line);
            let may_continue = digits.len() < 8 && digits.iter().all(u8::is_ascii_digit);
            Err(if may_continue { Split::Incomplete } else { Split::Unusual })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Decoder;

    const REQUEST: &[u8] = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$12\r\nvalue\r\n$1\r\nx\r\n";

    #[test]
    fn a_request_is_incomplete_until_its_last_byte() {
        for end in 0..REQUEST.len() {
            assert_eq!(split_request(&REQUEST[..end], 100, |_| ()), Split::Incomplete, "{end} bytes");
        }
        assert_eq!(split_request(REQUEST, REQUEST.len(), |_| ()), Split::Request(REQUEST.len()));
        assert_eq!(split_request(&REQUEST[..25], REQUEST.len() - 1, |_| ()), Split::Unusual);
    }

    #[test]
    fn it_agrees_with_the_decoder_whichever_byte_is_changed() {
        let changes = (0..REQUEST.len()).flat_map(|at| b"0129-*$\r\nx".map(|byte| (at, byte)));
        for ((at, byte), end) in changes.flat_map(|change| (0..=REQUEST.len()).map(move |end| (change, end)))
        {
            let mut input = REQUEST.to_vec();
            input[at] = byte;
            let (mut args, mut decoder) = (Vec::new(), Decoder::default());
            decoder.feed(&input[..end]);
            let split = split_request(&input[..end], 100, |arg| args.push(arg));
            let decoded = decoder.next().map(|request| request.map(|r| (r.iter().collect(), r.wire_bytes())));
            match split {
                Split::Request(length) => assert_eq!(decoded, Ok(Some((args, length)))),
                Split::Incomplete => assert_eq!(decoded, Ok(None)),
                Split::Unusual => {}
            }
        }
    }
}
