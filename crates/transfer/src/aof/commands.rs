//! Parses the commands of an AOF. Unlike the client protocol, the format has no inline commands, but it has
//! annotations.

use std::io::{BufRead, Read};

use anyhow::{Context, ensure};
use quorate_keyspace::command::{Control, control_of};
use quorate_resp::{BULK_BYTES_MAX, parse_integer};

const LINE_BYTES_MAX: u64 = 1024;

/// A command and the offset at which it begins.
pub(super) struct Command {
    pub(super) offset: u64,
    pub(super) args: Vec<Vec<u8>>,
}

/// Reads single commands and whole transactions.
pub(super) struct Reader<R> {
    source: R,
    /// Bytes read so far.
    pub(super) offset: u64,
    /// The end of the last complete command or transaction. At the end of a truncated file it is below
    /// `offset`.
    pub(super) complete: u64,
}

impl<R: BufRead> Reader<R> {
    pub(super) fn new(source: R, offset: u64) -> Self {
        Self { source, offset, complete: offset }
    }

    /// One command, or the commands between MULTI and EXEC. `None` at the end of the file.
    pub(super) fn next_transaction(&mut self) -> anyhow::Result<Option<Vec<Command>>> {
        let (mut commands, mut is_in_multi) = (Vec::new(), false);
        loop {
            let offset = self.offset;
            let args = self.args().with_context(|| format!("at offset {offset}"))?;
            let Some(command) = args.map(|args| Command { offset, args }) else { return Ok(None) };
            if command.args.is_empty() {
                // An annotation.
            } else if let control @ (Control::Multi | Control::Exec) = control_of(&command.args[0]) {
                is_in_multi = control == Control::Multi;
            } else {
                commands.push(command);
            }
            if !is_in_multi {
                self.complete = self.offset;
                return Ok(Some(commands));
            }
        }
    }

    /// Returns the arguments of the next command, or an empty list for an annotation. `None` if the file ends
    /// first.
    fn args(&mut self) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
        let Some(line) = self.line(b"*#")? else { return Ok(None) };
        let mut args = Vec::new();
        if line[0] == b'#' {
            return Ok(Some(args));
        }
        for _ in 0..length(&line).filter(|count| *count > 0).context(DAMAGED)? {
            let Some(line) = self.line(b"$")? else { return Ok(None) };
            let len = length(&line).filter(|len| *len <= BULK_BYTES_MAX).context(DAMAGED)?;
            // Grow the buffer as data arrives, so that a corrupt length cannot cause a huge allocation.
            let mut arg = Vec::with_capacity((len + 2).min(64 << 10));
            self.offset += (&mut self.source).take(len as u64 + 2).read_to_end(&mut arg)? as u64;
            if arg.len() < len + 2 {
                return Ok(None);
            }
            ensure!(arg.ends_with(b"\r\n"), DAMAGED);
            arg.truncate(len);
            args.push(arg);
        }
        Ok(Some(args))
    }

    /// Reads a line, which must start with one of the bytes in `firsts`. `None` if the file ends first.
    fn line(&mut self, firsts: &[u8]) -> anyhow::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        let len = (&mut self.source).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? as u64;
        self.offset += len;
        ensure!(len < LINE_BYTES_MAX && line.first().is_none_or(|first| firsts.contains(first)), DAMAGED);
        Ok(line.ends_with(b"\n").then_some(line))
    }
}

const DAMAGED: &str =
    "the AOF is damaged. Run `redis-check-aof --fix` on a copy to truncate it before the damage";

fn length(line: &[u8]) -> Option<usize> {
    parse_integer(line[1..].strip_suffix(b"\r\n")?)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the commands, and the offset where the last complete one ends.
    fn read(text: &str) -> anyhow::Result<(String, u64)> {
        let (mut reader, mut names) = (Reader::new(text.as_bytes(), 0), String::new());
        while let Some(commands) = reader.next_transaction()? {
            names.extend(commands.iter().map(|command| char::from(command.args[0][0])));
        }
        assert_eq!(reader.offset, text.len() as u64);
        Ok((names, reader.complete))
    }

    #[test]
    fn a_file_cut_anywhere_yields_the_complete_transactions_before_the_cut() {
        let transaction =
            "*1\r\n$5\r\nMULTI\r\n*1\r\n$1\r\nb\r\n#TS:2\r\n*1\r\n$1\r\nc\r\n*1\r\n$4\r\nexec\r\n";
        let pieces = [("#TS:1\r\n", ""), ("*2\r\n$1\r\na\r\n$3\r\n\r\n#\r\n", "a"), (transaction, "bc")];
        let (mut before, mut names) = (String::new(), String::new());
        for (piece, more) in pieces {
            for cut in 0..piece.len() {
                let text = before.clone() + &piece[..cut];
                assert_eq!(read(&text).unwrap(), (names.clone(), before.len() as u64), "{text:?}");
            }
            before += piece;
            names += more;
        }
        assert_eq!(read(&before).unwrap(), (names, before.len() as u64));
    }

    #[test]
    fn damage_is_not_taken_for_truncation() {
        for damage in [
            "\0\0\0",
            "SET a 1\r\n",
            "*0\r\n",
            "*x\r\n",
            "*1\r\n:1\r\n",
            "*1\r\n$1\r\nabc",
            "*1\r\n$-1\r\n",
            "*1\r\n$999999999\r\n",
        ] {
            let error = read(&format!("*1\r\n$1\r\na\r\n{damage}")).unwrap_err();
            assert!(format!("{error:#}").starts_with("at offset 11: the AOF is damaged"), "{damage:?}");
        }
    }
}
