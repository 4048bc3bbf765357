//! Stream commands in the forms that a primary replicates and a client may not send.

use quorate_data::types::stream::StreamId;

use super::{Destination, Translator, is};
use crate::connection::field;

/// Quorate records a producer only for an entry whose ID it generates.
pub(super) const PRODUCERS: &str =
    "IDMP producer IDs, by which XADD detects retries (the entries are imported)";

impl Translator<'_> {
    /// XADD and XTRIM. A primary makes trimming exact but leaves LIMIT in, and it sends the generated ID
    /// together with the producer.
    pub(super) fn add_or_trim(
        &self,
        args: &[&[u8]],
        is_add: bool,
        to: &mut impl Destination,
    ) -> anyhow::Result<()> {
        let (head, mut rest) = args.split_at(2);
        let (mut trim, mut is_acked, mut has_threshold, mut has_producer) = (Vec::new(), false, false, false);
        while let Some(option) = rest.first() {
            let (len, is_kept) = match &option.to_ascii_lowercase()[..] {
                b"keepref" | b"delref" | b"acked" => (1, true),
                b"maxlen" | b"minid" => {
                    has_threshold = true;
                    (2 + usize::from(rest.get(1).is_some_and(|how| is(how, "=") || is(how, "~"))), true)
                }
                // The stream existed, or the command would not be replicated.
                b"nomkstream" => (1, false),
                b"limit" => (2, false),
                name @ (b"idmp" | b"idmpauto") => {
                    has_producer = true;
                    (if name == b"idmp" { 3 } else { 2 }, false)
                }
                // The primary has recognized a retry and added nothing.
                b"*" if has_producer => return Ok(()),
                _ => break,
            };
            let words;
            (words, rest) = rest.split_at(len.min(rest.len()));
            is_acked |= is(option, "acked");
            trim.extend(words.iter().filter(|_| is_kept));
        }
        if has_producer {
            self.left_out.record(PRODUCERS, Some(args[1]));
        }
        // Quorate's XADD ACKED skips a bounded number of pending entries. XTRIM has no bound, as in Redis.
        if is_add && is_acked && has_threshold {
            self.send(&[head, rest].concat(), to)?;
            return self.send(&[&[b"XTRIM", args[1]], &trim[..]].concat(), to);
        }
        self.send(&[head, &trim, rest].concat(), to)
    }

    /// Before Redis 7.2, XSETID accepts an ID below that of a deleted entry. This lowers the highest deleted
    /// ID first.
    pub(super) fn allow_last_id(&self, args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<()> {
        let info = to.query(&[b"XINFO", b"STREAM", args[1]])?;
        let text = |name| field(&info, name).and_then(|id| id.as_bytes());
        let deleted = text("max-deleted-entry-id").and_then(|id| StreamId::parse(id, 0));
        match (StreamId::parse(args[2], 0), text("last-generated-id")) {
            (Some(id), Some(last)) if deleted.is_some_and(|deleted| id < deleted) => {
                self.send(&[b"XSETID", args[1], last, b"MAXDELETEDID", args[2]], to)
            }
            _ => Ok(()),
        }
    }
}
