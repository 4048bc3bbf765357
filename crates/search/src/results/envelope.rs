//! What surrounds the rows of a reply. RESP2 has one array that starts with the total. RESP3 has a map, and a
//! map for each row.

use quorate_resp::{Protocol, Writer};

/// `parts` is the number of values that each row has.
pub(crate) fn start(out: &mut Vec<u8>, protocol: Protocol, total: usize, rows: usize, parts: usize) {
    let mut out = Writer::new(out, protocol);
    if protocol == Protocol::Resp2 {
        out.array(1 + rows * parts);
        out.int(total as i64);
    } else {
        out.raw(b"%5\r\n+attributes\r\n*0\r\n+format\r\n+STRING\r\n+results\r\n");
        out.array(rows);
    }
}

pub(crate) fn start_row(out: &mut Vec<u8>, protocol: Protocol, parts: usize) {
    if protocol == Protocol::Resp3 {
        Writer::new(out, protocol).map(parts + 1);
    }
}

/// Starts a part of a row. The caller writes its value.
pub(crate) fn part<'a>(out: &'a mut Vec<u8>, protocol: Protocol, name: &str) -> Writer<'a> {
    let mut out = Writer::new(out, protocol);
    if protocol == Protocol::Resp3 {
        out.simple(name);
    }
    out
}

pub(crate) fn end_row(out: &mut Vec<u8>, protocol: Protocol) {
    if protocol == Protocol::Resp3 {
        out.extend_from_slice(b"+values\r\n*0\r\n");
    }
}

pub(crate) fn end(out: &mut Vec<u8>, protocol: Protocol, total: usize) {
    if protocol == Protocol::Resp3 {
        part(out, protocol, "total_results").int(total as i64);
        part(out, protocol, "warning").array(0);
    }
}

/// Inserts a header before the values that it counts, which begin at `start`.
pub(crate) fn insert_header(out: &mut Vec<u8>, start: usize, write: impl FnOnce(&mut Vec<u8>)) {
    let end = out.len();
    write(out);
    let header_bytes = out.len() - end;
    out[start..].rotate_right(header_bytes);
}
