//! Compares the memory of a keyspace, as the allocator sees it, with the keyspace's own counts and limits
//! (R201, R202).

mod allocator;
mod bookkeeping;
#[allow(dead_code, reason = "shared with a benchmark")]
#[path = "../charges/cases.rs"]
mod cases;
mod charges;
mod counts;
mod limits;
#[allow(dead_code, reason = "shared with the other test program")]
#[path = "../families/lines.rs"]
mod lines;
mod random;
mod scaling;

use std::sync::atomic::{AtomicUsize, Ordering};

use lines::Line;
use quorate_inject::Bug;
use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::{Host, Keyspace, NoHost, Outcome, ReadView, Reply, STACK_BYTES, Workers};
use quorate_resp::Protocol;

const MB: usize = 1 << 20;
const HOUR_MS: u64 = 3_600_000;

/// Four threads, with a bug to inject in each.
struct Cores(Option<Bug>);

impl Workers for Cores {
    #[allow(clippy::disallowed_methods, reason = "the test needs real threads")]
    fn run(&self, tasks: usize, task: &(dyn Fn(usize) + Sync)) {
        let next = AtomicUsize::new(0);
        let work = || {
            with_bug(self.0, || {
                std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                    .take_while(|n| *n < tasks)
                    .for_each(task)
            })
        };
        std::thread::scope(|scope| {
            let spawn =
                |_| std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work).unwrap();
            // Only a join waits for the destructors of thread-local values.
            Vec::from_iter((0..4).map(spawn)).into_iter().for_each(|thread| thread.join().unwrap());
        });
    }
}

#[cfg_attr(not(feature = "injected"), allow(unused_variables))]
fn with_bug<R>(bug: Option<Bug>, run: impl FnOnce() -> R) -> R {
    #[cfg(feature = "injected")]
    let _injected = quorate_inject::inject(bug);
    run()
}

/// A keyspace whose replies nobody reads.
struct Node {
    keyspace: Keyspace,
    time_ms: u64,
    cores: Option<Cores>,
    semantics: u16,
}

impl Node {
    fn new() -> Self {
        Self::at_level(SEMANTICS)
    }

    fn at_level(semantics: u16) -> Self {
        let mut node =
            Self { keyspace: Keyspace::new(16), time_ms: 1_700_000_000_000, cores: None, semantics };
        node.run(&["\0bootstrap 0123456789abcdef 0123456789abcdef"]);
        node
    }

    /// Applies one entry, without advancing the time.
    fn apply<'a>(&mut self, lines: impl IntoIterator<Item = &'a Line>) {
        let mut batch = BatchBuilder::new();
        for line in lines {
            batch.command(0, &Vec::from_iter(line.iter().map(Vec::as_slice)));
        }
        self.apply_batch(batch);
    }

    fn apply_batch(&mut self, batch: BatchBuilder) {
        self.apply_for(batch, &mut NoHost);
    }

    /// Opens a ONCE session. The next ones get the following numbers.
    fn open_session(&mut self) -> usize {
        let (mut batch, mut reply) = (BatchBuilder::new(), Vec::new());
        batch.command(0, &[b"ONCE"]);
        self.apply_for(batch, &mut Reply::new(&mut reply, Protocol::Resp2));
        String::from_utf8_lossy(&reply[1..]).trim_end().parse().unwrap()
    }

    fn apply_for(&mut self, batch: BatchBuilder, host: &mut dyn Host) {
        let index = self.keyspace.index() + 1;
        let header = Header {
            semantics: self.semantics,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: index,
            time_ms: self.time_ms,
            seed: self.time_ms,
            ..Header::default()
        };
        let cores = self.cores.as_ref().map(|cores| cores as &dyn Workers);
        let applied = self.keyspace.apply_with(index, 1, &batch.finish(&header), host, cores);
        assert_eq!(applied.outcome, Outcome::Applied);
    }

    /// Applies one entry with a new time.
    fn run(&mut self, texts: &[&str]) {
        self.time_ms += 1;
        self.apply(&Vec::from_iter(texts.iter().map(|text| line(text, 0))));
    }

    /// Applies one entry with a command for each number.
    fn repeat(&mut self, text: &str, numbers: impl Iterator<Item = usize>) {
        self.time_ms += 1;
        self.apply(&Vec::from_iter(numbers.map(|n| line(text, n))));
    }

    fn set_history(&mut self, keep_ms: u64, bytes_max: usize) {
        self.keyspace.set_history(keep_ms, bytes_max, self.time_ms);
    }

    fn open_view(&mut self) -> ReadView {
        self.keyspace.open_view(None).unwrap()
    }

    fn free_garbage(&mut self) {
        while self.keyspace.free_garbage(10_000) {}
    }
}

/// A command. `#` stands for the number, `^` for `#`, `~` for a space within a word, and `%100` for the
/// number padded to 100 bytes.
fn line(text: &str, n: usize) -> Line {
    let word = |word: &str| {
        let word = word.replace('#', &n.to_string()).replace('^', "#").replace('~', " ");
        let Some((start, rest)) = word.split_once('%') else { return word.into_bytes() };
        let (len, end) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        [start, &n.to_string(), &"x".repeat(len.parse().unwrap()), end].concat().into_bytes()
    };
    text.split(' ').map(word).collect()
}
