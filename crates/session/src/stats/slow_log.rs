//! The slow log, for SLOWLOG. The other logs of COMMANDLOG have the same form.

use std::collections::VecDeque;

/// Further arguments are replaced by their count.
const ARGS_MAX: usize = 32;
/// Longer arguments are truncated.
const ARG_BYTES_MAX: usize = 128;

/// A slow command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SlowCommand {
    pub(crate) id: u64,
    /// When it finished, in Unix seconds.
    pub(crate) at: u64,
    /// Its duration in microseconds, or the size of its request or reply in bytes.
    pub(crate) amount: u64,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) addr: String,
    pub(crate) name: Vec<u8>,
}

/// The slow commands, newest first.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    entries: VecDeque<SlowCommand>,
    next_id: u64,
}

impl SlowLog {
    /// Adds a command, assigns its ID, and trims the log to `len_max` entries.
    pub(crate) fn add(&mut self, slow: SlowCommand, len_max: usize) {
        self.entries.push_front(SlowCommand { id: self.next_id, ..slow });
        self.next_id += 1;
        self.entries.truncate(len_max);
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &SlowCommand> {
        self.entries.iter()
    }

    /// Removes all entries. IDs are not reused.
    pub(crate) fn reset(&mut self) {
        self.entries = VecDeque::new();
    }
}

/// Truncates a command's arguments for the log, in number and in length.
pub(crate) fn truncate_args(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let kept = if args.len() > ARGS_MAX { ARGS_MAX - 1 } else { args.len() };
    let mut cut: Vec<Vec<u8>> = args[..kept].iter().map(|arg| truncate_arg(arg)).collect();
    if args.len() > kept {
        cut.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
    }
    cut
}

fn truncate_arg(arg: &[u8]) -> Vec<u8> {
    let Some((kept, rest)) = arg.split_at_checked(ARG_BYTES_MAX).filter(|(_, rest)| !rest.is_empty()) else {
        return arg.to_vec();
    };
    let mut cut = kept.to_vec();
    cut.extend(format!("... ({} more bytes)", rest.len()).into_bytes());
    cut
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(name: &str) -> SlowCommand {
        let args = vec![name.as_bytes().to_vec()];
        SlowCommand { id: 0, at: 0, amount: 0, args, addr: String::new(), name: Vec::new() }
    }

    #[test]
    fn the_newest_are_kept_and_ids_are_not_reused() {
        let mut log = SlowLog::default();
        ["a", "b", "c"].iter().for_each(|name| log.add(slow(name), 2));
        let shown: Vec<_> = log.iter().map(|slow| (slow.id, slow.args[0].clone())).collect();
        assert_eq!(shown, [(2, b"c".to_vec()), (1, b"b".to_vec())]);
        log.reset();
        assert_eq!(log.iter().len(), 0);
        log.add(slow("d"), 0);
        assert_eq!(log.iter().len(), 0);
        log.add(slow("e"), 1);
        assert_eq!(log.iter().next().map(|slow| slow.id), Some(4));
    }

    #[test]
    fn long_commands_are_truncated() {
        let many: Vec<&[u8]> = vec![b"x"; 33];
        assert_eq!(truncate_args(&many).len(), 32);
        assert_eq!(truncate_args(&many)[31], b"... (2 more arguments)");
        assert_eq!(truncate_args(&many[..32]), vec![b"x".to_vec(); 32]);
        let (fits, long) = ([b'a'; 128], [b'a'; 129]);
        assert_eq!(truncate_args(&[&fits]), [fits.to_vec()]);
        assert_eq!(truncate_args(&[&long])[0], [&fits[..], b"... (1 more bytes)"].concat());
    }
}
