//! The finished rows of an aggregation `WITHCURSOR`. They are encoded, so a cursor keeps no document and is
//! quick to free.

use quorate_resp::{Protocol, Writer};

use crate::Result;
use crate::arguments::{Arguments, parse_integer};
use crate::results::envelope;
use crate::results::reader::{Reader, Row};

const DEFAULT_PAGE_ROWS: usize = 1000;
const IDLE_MS_MAX: u64 = 300_000;
/// A page is written in one step, so it ends at the row that reaches this size.
const PAGE_BYTES: usize = 4 << 20;

/// Rows that a client reads in pages.
#[derive(Debug)]
pub struct Cursor {
    /// A RESP3 map for each row.
    bytes: Vec<u8>,
    /// The start of the next row.
    position: usize,
    total: usize,
    page_rows: usize,
    idle_ms: u64,
}

impl Cursor {
    /// Reads the arguments after `WITHCURSOR`. Zero means the default.
    pub(super) fn parse(args: &mut Arguments<'_>) -> Result<Self> {
        let (mut page_rows, mut idle_ms) = (0, 0);
        loop {
            if args.accept("COUNT") {
                page_rows = args.integer("COUNT")?;
            } else if args.accept("MAXIDLE") {
                idle_ms = args.integer("MAXIDLE")? as u64;
            } else {
                break;
            }
        }
        let page_rows = if page_rows == 0 { DEFAULT_PAGE_ROWS } else { page_rows };
        let idle_ms = if idle_ms == 0 { IDLE_MS_MAX } else { idle_ms.min(IDLE_MS_MAX) };
        Ok(Self { bytes: Vec::new(), position: 0, total: 0, page_rows, idle_ms })
    }

    pub(super) async fn push(&mut self, row: &Row, reader: &Reader<'_>) -> Result {
        let start = self.bytes.len();
        reader.write(row, &mut self.bytes, Protocol::Resp3).await?;
        reader.memory.reserve(self.bytes.len() - start)
    }

    /// Called after the last row.
    pub(super) fn finish(&mut self, total: usize) {
        self.total = total;
        self.bytes.shrink_to_fit();
    }

    /// The reply with the next rows. After the last row it has the ID 0. A `count` also applies to later
    /// pages.
    pub fn page(&mut self, count: Option<usize>, id: u64, protocol: Protocol) -> Vec<u8> {
        self.page_rows = count.filter(|count| *count > 0).unwrap_or(self.page_rows);
        let (mut out, mut rows) = (Vec::new(), 0);
        while rows < self.page_rows && out.len() < PAGE_BYTES && !self.is_finished() {
            envelope::start_row(&mut out, protocol, 1);
            self.copy_value(&mut envelope::part(&mut out, protocol, "extra_attributes"));
            envelope::end_row(&mut out, protocol);
            rows += 1;
        }
        envelope::insert_header(&mut out, 0, |out| {
            Writer::new(out, protocol).array(2);
            envelope::start(out, protocol, self.total, rows, 1);
        });
        envelope::end(&mut out, protocol, self.total);
        Writer::new(&mut out, protocol).int(if self.is_finished() { 0 } else { id as i64 });
        out
    }

    /// Each page can be read by a connection with another protocol.
    fn copy_value(&mut self, out: &mut Writer<'_>) {
        let rest = &self.bytes[self.position..];
        let end = rest.iter().position(|byte| *byte == b'\r').expect("a value starts with a line");
        self.position += end + 2;
        match (rest[0], parse_integer(&rest[1..end])) {
            (b'%', Some(pairs)) => {
                out.map(pairs);
                (0..2 * pairs).for_each(|_| self.copy_value(out));
            }
            (b'*', Some(elements)) => {
                out.array(elements);
                (0..elements).for_each(|_| self.copy_value(out));
            }
            (_, Some(bytes)) => {
                out.raw(&rest[..end + bytes + 4]);
                self.position += bytes + 2;
            }
            (_, None) => out.null(),
        }
    }

    /// Whether all rows have been read.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.position == self.bytes.len()
    }

    /// How long it is kept without a read.
    #[must_use]
    pub fn idle_ms(&self) -> u64 {
        self.idle_ms
    }

    /// Its size, which reading does not change.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }
}
