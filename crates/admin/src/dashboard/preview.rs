//! Reads a RESP2 reply of any size in bounded memory and short steps. It keeps only the start of long strings
//! and inner arrays.
//!
//! The session already [truncates](Reply::preview) most long strings. This covers the rest, such as replies
//! of a region with an older release.

use anyhow::{Context, bail, ensure};
use quorate_keyspace::Reply;
use quorate_resp::parse_integer;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use crate::pacing::take_turn;

/// Once this many bytes are kept, only [`STRING_BYTES_MIN`] of each further string are.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Enough for a cursor, a score or the ID of a stream entry.
pub(super) const STRING_BYTES_MIN: usize = 48;
/// The elements that are kept of an array at [`INNER_DEPTH`] or deeper, such as the fields and values of a
/// stream entry.
const INNER_ELEMENTS_MAX: usize = 256;
const INNER_DEPTH: usize = 2;
/// Replies with more elements to keep are refused.
const ELEMENTS_MAX: usize = 200_000;
/// The bytes that are kept of a status or an error.
const LINE_BYTES_MAX: u64 = 4 << 10;
/// The bytes that are read in one turn.
const STEP_BYTES: usize = 64 << 10;

const CLOSED: &str = "the node closed the connection";

/// A reply. Strings and arrays come with their full length.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Preview {
    Null,
    Int(i64),
    Simple(String),
    Error(String),
    Bulk(Vec<u8>, usize),
    Array(Vec<Preview>, usize),
}

impl Preview {
    pub(super) fn as_array(&self) -> Option<&[Self]> {
        if let Self::Array(elements, _) = self { Some(elements) } else { None }
    }

    pub(super) fn as_error(&self) -> Option<&str> {
        if let Self::Error(text) = self { Some(text) } else { None }
    }

    /// The bytes of a string that is not truncated.
    pub(super) fn whole(&self) -> Option<&[u8]> {
        match self {
            Self::Bulk(bytes, length) if bytes.len() == *length => Some(bytes),
            _ => None,
        }
    }
}

/// Reads replies. Its limits apply to all of them together.
pub(super) struct Reader<R> {
    input: R,
    /// The bytes that have been read.
    pub(super) received: usize,
    next_turn: usize,
    kept_bytes: usize,
    kept_elements: usize,
}

impl<R: AsyncBufRead + Unpin> Reader<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, received: 0, next_turn: STEP_BYTES, kept_bytes: 0, kept_elements: 0 }
    }

    pub(super) async fn reply(&mut self) -> anyhow::Result<Preview> {
        // The incomplete arrays, outermost first.
        let mut open: Vec<(Vec<Preview>, usize)> = Vec::new();
        loop {
            self.kept_elements += 1;
            ensure!(
                self.kept_elements <= ELEMENTS_MAX,
                "the console cannot show a reply with more than {ELEMENTS_MAX} elements"
            );
            let most = if self.kept_bytes < KEPT_BYTES_MAX { Reply::PREVIEW_BYTES } else { STRING_BYTES_MIN };
            let mut element = self.element(most).await?;
            if let Preview::Array(elements, length @ 1..) = element {
                open.push((elements, length));
                continue;
            }
            loop {
                let Some((mut elements, length)) = open.pop() else { return Ok(element) };
                elements.push(element);
                if elements.len() < length
                    && (open.len() < INNER_DEPTH || elements.len() < INNER_ELEMENTS_MAX)
                {
                    open.push((elements, length));
                    break;
                }
                self.skip_elements(length - elements.len()).await?;
                element = Preview::Array(elements, length);
            }
        }
    }

    async fn skip_elements(&mut self, mut count: usize) -> anyhow::Result<()> {
        while count > 0 {
            count -= 1;
            if let Preview::Array(_, length) = self.element(0).await? {
                count += length;
            }
        }
        Ok(())
    }

    /// Reads one element, or only the header of an array. Keeps `most` bytes of a string.
    async fn element(&mut self, most: usize) -> anyhow::Result<Preview> {
        let (mut line, mut full_length) = (self.line().await?, None);
        if line == b"|1" {
            let _name = self.line().await?;
            full_length = Some(usize::try_from(number(&self.line().await?)?)?);
            line = self.line().await?;
        }
        Ok(match &line[..] {
            b"$-1" | b"*-1" => Preview::Null,
            [b'+', text @ ..] => Preview::Simple(String::from_utf8_lossy(text).into_owned()),
            [b'-', text @ ..] => Preview::Error(String::from_utf8_lossy(text).into_owned()),
            [b':', ..] => Preview::Int(number(&line)?),
            [b'*', ..] => Preview::Array(Vec::new(), number(&line)?.try_into()?),
            [b'$', ..] => {
                let length = number(&line)?.try_into()?;
                Preview::Bulk(self.string(length, most).await?, full_length.unwrap_or(length))
            }
            _ => bail!("the reply is not RESP2"),
        })
    }

    async fn string(&mut self, length: usize, most: usize) -> anyhow::Result<Vec<u8>> {
        let mut start = vec![0; length.min(most)];
        self.input.read_exact(&mut start).await.context(CLOSED)?;
        self.kept_bytes += start.len();
        self.count(start.len()).await;
        let mut rest = length - start.len() + b"\r\n".len();
        while rest > 0 {
            let n = self.input.fill_buf().await?.len().min(rest);
            ensure!(n > 0, CLOSED);
            self.input.consume(n);
            self.count(n).await;
            rest -= n;
        }
        Ok(start)
    }

    /// The start of the next line, without its line end.
    async fn line(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut line = Vec::new();
        loop {
            let n = (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
            ensure!(n > 0, CLOSED);
            self.count(n).await;
            let is_complete = line.ends_with(b"\n");
            line.truncate(line.trim_ascii_end().len().min(LINE_BYTES_MAX as usize));
            if is_complete {
                return Ok(line);
            }
        }
    }

    async fn count(&mut self, bytes: usize) {
        self.received += bytes;
        if self.received >= self.next_turn {
            self.next_turn = self.received + STEP_BYTES;
            take_turn().await;
        }
    }
}

/// The number after the type of a line.
fn number(line: &[u8]) -> anyhow::Result<i64> {
    line.get(1..).and_then(parse_integer).context("the reply is not RESP2")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_too_long_is_skipped_and_the_next_reply_is_intact() {
        let (long, inner) = ("x".repeat(100_000), "*1\r\n:1\r\n".repeat(300));
        let input = format!(
            "$100000\r\n\
             {long}\r\n\
             -{long}\r\n\
             *1\r\n\
             *1\r\n\
             *300\r\n\
             {inner}|1\r\n\
             +length\r\n\
             :9\r\n\
             $1\r\n\
             a\r\n\
             $5\r\n\
             ab"
        );
        let mut reader = Reader::new(input.as_bytes());
        assert_eq!(reader.reply().await.unwrap(), Preview::Bulk(vec![b'x'; Reply::PREVIEW_BYTES], 100_000));
        assert_eq!(reader.reply().await.unwrap().as_error().unwrap().len(), 4095);
        let nested = reader.reply().await.unwrap();
        let inner = &nested.as_array().unwrap()[0].as_array().unwrap()[0];
        assert!(matches!(inner, Preview::Array(kept, 300) if kept.len() == INNER_ELEMENTS_MAX));
        assert_eq!(reader.reply().await.unwrap(), Preview::Bulk(b"a".to_vec(), 9));
        assert_eq!(reader.reply().await.unwrap_err().to_string(), CLOSED);
    }
}
