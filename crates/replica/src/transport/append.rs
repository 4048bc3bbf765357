//! The wire format of AppendEntries. It has fixed little-endian fields, so that decoding neither copies nor
//! scans the payloads.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use smallvec::SmallVec;

use super::frame::{LARGE_BYTES, MessageWriter};
use crate::codec::v5::{self, StableEncoding};
use crate::codec::{decode_entry, encode_entry};
use crate::types::{LeaderId, LogId, TypeConfig, Vote, log_id, term_of};

type Append = AppendEntriesRequest<TypeConfig>;

/// Most requests have at most this many entries.
const FEW: usize = 2;

/// The vote, the previous and the committed log ID, and the number of entries.
const HEADER_BYTES: usize = 3 * (8 + 8 + 1) + 4;
/// The index, the term, the kind and the length of an entry.
const ENTRY_HEADER_BYTES: usize = 8 + 8 + 1 + 4;

/// A response has a few tags and two integers of up to 10 bytes each.
const REPLY_BYTES_MAX: usize = 32;

/// Encodes a request into the writer's buffer.
pub(crate) fn encode_append<W: tokio::io::AsyncWrite + Unpin>(out: &mut MessageWriter<W>, request: &Append) {
    let header = encode_header(request);
    if request.entries.is_empty() {
        return out.push(&[&header]);
    }

    let records: SmallVec<_, FEW> = request.entries.iter().map(encode_entry).collect();
    let mut head = Vec::with_capacity(HEADER_BYTES + records.len() * ENTRY_HEADER_BYTES);
    head.extend_from_slice(&header);
    for record in &records {
        head.extend_from_slice(&encode_entry_header(record));
    }
    if records.iter().map(|r| r.payload.len()).sum::<usize>() > LARGE_BYTES {
        let payloads = records.into_iter().map(|r| r.payload);
        return out.push_shared(std::iter::once(head.into()).chain(payloads).collect());
    }
    let mut parts = SmallVec::<&[u8], { 1 + FEW }>::with_capacity(1 + records.len());
    parts.push(&head);
    parts.extend(records.iter().map(|r| r.payload.as_ref()));
    out.push(&parts);
}

/// Decodes a request. The payloads share the bytes of the message.
pub(crate) fn decode_append(mut message: Bytes) -> io::Result<Append> {
    let m = &mut message;
    let leader_id = LeaderId { term: get_u64(m)?, voted_for: get_u64(m)? };
    let vote = Vote { leader_id, committed: get_u8(m)? != 0 };
    let prev_log_id = get_log_id(m)?;
    let leader_commit = get_log_id(m)?;
    let count = get_u32(m)? as usize;
    let mut heads = SmallVec::<_, FEW>::new();
    for _ in 0..count {
        heads.push((get_u64(m)?, get_u64(m)?, get_u8(m)?, get_u32(m)? as usize));
    }
    let mut entries = Vec::with_capacity(heads.len());
    for (index, term, kind, len) in heads {
        check(m, len)?;
        entries.push(decode_entry(quorate_log::Entry { index, term, kind, payload: m.split_to(len) })?);
    }
    Ok(Append { vote, prev_log_id, entries, leader_commit })
}

/// Encodes the response to a request, without an allocation.
pub(crate) fn encode_append_reply(result: &AppendResult<TypeConfig>) -> SmallVec<u8, REPLY_BYTES_MAX> {
    let mut buffer = [0; REPLY_BYTES_MAX];
    let reply = postcard::to_slice(&result.to_form(), &mut buffer).expect("every response fits");
    let len = reply.len();
    SmallVec::inline_with_length(buffer, len)
}

/// Decodes the response to a request.
pub(crate) fn decode_append_reply(message: &[u8]) -> io::Result<AppendResult<TypeConfig>> {
    v5::decode(message)
}

fn encode_header(request: &Append) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let mut out = &mut header[..];
    out.put_u64_le(request.vote.leader_id.term);
    out.put_u64_le(request.vote.leader_id.voted_for);
    out.put_u8(request.vote.committed.into());
    for id in [&request.prev_log_id, &request.leader_commit] {
        out.put_u8(id.is_some().into());
        out.put_u64_le(id.as_ref().map_or(0, term_of));
        out.put_u64_le(id.map_or(0, |id| id.index));
    }
    out.put_u32_le(request.entries.len() as u32);
    header
}

fn encode_entry_header(record: &quorate_log::Entry) -> [u8; ENTRY_HEADER_BYTES] {
    let mut header = [0; ENTRY_HEADER_BYTES];
    let mut out = &mut header[..];
    out.put_u64_le(record.index);
    out.put_u64_le(record.term);
    out.put_u8(record.kind);
    out.put_u32_le(record.payload.len() as u32);
    header
}

fn get_log_id(m: &mut Bytes) -> io::Result<Option<LogId>> {
    let some = get_u8(m)? != 0;
    let (term, index) = (get_u64(m)?, get_u64(m)?);
    Ok(some.then(|| log_id(term, index)))
}

fn get_u64(m: &mut Bytes) -> io::Result<u64> {
    check(m, 8)?;
    Ok(m.get_u64_le())
}

fn get_u32(m: &mut Bytes) -> io::Result<u32> {
    check(m, 4)?;
    Ok(m.get_u32_le())
}

fn get_u8(m: &mut Bytes) -> io::Result<u8> {
    check(m, 1)?;
    Ok(m.get_u8())
}

fn check(m: &Bytes, len: usize) -> io::Result<()> {
    match m.len() >= len {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, "an append request is truncated")),
    }
}

#[cfg(test)]
mod tests {
    use openraft::raft::AppendError;

    use super::*;

    #[test]
    fn the_largest_responses_have_their_stable_form() {
        let (id, vote) = (log_id(u64::MAX, u64::MAX), Vote::new_committed(u64::MAX, u64::MAX));
        let errors = [AppendError::Conflict { log_id: id, hint: None }, AppendError::HigherVote(vote)];
        for result in errors.map(Err).into_iter().chain([Ok(None), Ok(Some(id))]) {
            assert_eq!(encode_append_reply(&result)[..], v5::encode(&result));
        }
    }
}
