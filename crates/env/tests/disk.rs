//! Tests of the real disk, in a temporary directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;

use quorate_env::disk::{DirectoryReplaced, LOCK_FILE};
use quorate_env::real::RealDisk;
use quorate_env::{Disk, Op, Queue};

/// Far longer than any operation here takes.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);

fn dir() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn disk() -> RealDisk {
    RealDisk::new().expect("writer threads start")
}

fn shared(path: &Path) -> Arc<Path> {
    Arc::from(path)
}

fn create(path: &Path) -> Op {
    Op::Create { path: path.to_owned(), len: 0 }
}

fn write(path: &Path, offset: u64, bytes: &'static [u8]) -> Op {
    Op::Write { path: shared(path), offset, bufs: vec![Bytes::from_static(bytes)] }
}

fn submit_and_wait(disk: &RealDisk, queue: Queue, ops: Vec<Op>) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel();
    disk.submit(queue, ops, Box::new(move |result| sender.send(result).expect("the test waits")));
    receiver.recv_timeout(COMPLETION_TIMEOUT).expect("a completion comes")
}

fn read_all(disk: &RealDisk, path: &Path) -> Bytes {
    disk.read(path, 0, usize::MAX).expect("the file can be read")
}

#[test]
fn more_buffers_than_one_system_call_takes_are_all_written() {
    let (dir, disk) = (dir(), disk());
    let path = dir.path().join("file");
    // Three times IOV_MAX, empty ones among them, each different from its neighbours.
    let bufs: Vec<Bytes> =
        (0..3 * 1024 + 5).map(|i: usize| Bytes::from(vec![i.to_le_bytes()[0]; i % 977])).collect();
    let expected: Vec<u8> = [&[0; 3][..], &bufs.concat()].concat();

    let ops = vec![create(&path), Op::Write { path: shared(&path), offset: 3, bufs }];
    submit_and_wait(&disk, Queue::Log, ops).expect("written");

    assert_eq!(disk.len(&path).expect("a length"), Some(expected.len() as u64));
    assert!(read_all(&disk, &path) == expected, "contents differ");
}

#[test]
fn reads_stop_at_the_end_of_the_file() {
    let (dir, disk) = (dir(), disk());
    let path = dir.path().join("file");
    disk.run(vec![create(&path), write(&path, 0, b"0123456789")]).expect("written");

    assert_eq!(disk.read(&path, 2, 3).expect("read"), &b"234"[..]);
    assert_eq!(disk.read(&path, 7, 100).expect("read"), &b"789"[..]);
    assert_eq!(disk.read(&path, 10, 1).expect("read"), &b""[..]);
    assert_eq!(disk.read(&path, u64::MAX, 1).expect("read"), &b""[..]);
}

#[test]
fn a_created_file_has_its_length_and_reads_as_zeros() {
    let (dir, disk) = (dir(), disk());
    let path = dir.path().join("segment");
    disk.run(vec![create(&path), write(&path, 0, b"old contents")]).expect("written");

    let ops = vec![Op::Create { path: path.clone(), len: 10_000 }, write(&path, 5_000, b"new")];
    submit_and_wait(&disk, Queue::Log, ops).expect("created again");

    let bytes = read_all(&disk, &path);
    assert_eq!(bytes.len(), 10_000);
    assert_eq!(&bytes[5_000..5_003], b"new");
    assert!(bytes[..5_000].iter().chain(&bytes[5_003..]).all(|byte| *byte == 0));
}

#[test]
fn the_first_error_stops_a_submission_but_not_the_next_one() {
    let (dir, disk) = (dir(), disk());
    let (missing, after) = (dir.path().join("missing"), dir.path().join("after"));

    let error = submit_and_wait(&disk, Queue::Log, vec![write(&missing, 0, b"x"), create(&after)])
        .expect_err("nothing creates the file");
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    assert!(error.to_string().contains(missing.to_str().expect("UTF-8")), "{error}");
    assert_eq!(disk.len(&after).expect("a length"), None);

    submit_and_wait(&disk, Queue::Log, vec![create(&after)]).expect("the queue goes on");
    assert_eq!(disk.len(&after).expect("a length"), Some(0));
}

#[test]
fn completions_of_a_queue_come_in_order_and_may_submit() {
    let (dir, disk) = (dir(), Arc::new(disk()));
    let path = dir.path().join("file");
    disk.run(vec![create(&path)]).expect("created");
    let order = Arc::new(Mutex::new(Vec::new()));
    let (sender, receiver) = mpsc::channel();

    for number in 0..100_u64 {
        let (order, again, path, sender) = (order.clone(), disk.clone(), shared(&path), sender.clone());
        let ops =
            vec![Op::Write { path: path.clone(), offset: number, bufs: vec![Bytes::from_static(b"#")] }];
        disk.submit(
            Queue::Log,
            ops,
            Box::new(move |result| {
                result.expect("written");
                order.lock().expect("no panic before").push(number);
                let done = Box::new(move |result| sender.send(result).expect("the test waits"));
                again.submit(Queue::Log, vec![Op::Sync { path }], done);
            }),
        );
    }
    for _ in 0..100 {
        receiver.recv_timeout(COMPLETION_TIMEOUT).expect("a completion comes").expect("synced");
    }
    assert_eq!(*order.lock().expect("no panic before"), (0..100).collect::<Vec<_>>());
    assert_eq!(read_all(&disk, &path), vec![b'#'; 100]);
}

#[test]
fn inline_and_queued_writes_complete_in_order() {
    let (dir, disk) = (dir(), disk());
    let path = dir.path().join("file");
    disk.run(vec![create(&path)]).expect("created");
    let results = Arc::new(Mutex::new(Vec::new()));
    let done = |n: u64| -> quorate_env::Completion {
        let results = results.clone();
        Box::new(move |result| results.lock().expect("no panic").push((n, result.is_ok())))
    };
    for n in 0..300 {
        let mut ops = vec![write(&path, n, b"x")];
        if n % 7 == 0 {
            ops.push(Op::Sync { path: shared(&path) });
        }
        disk.submit_inline(Queue::Log, ops, done(n));
    }
    submit_and_wait(&disk, Queue::Log, vec![]).expect("done");
    disk.submit_inline(Queue::Log, vec![write(&path, 300, b"y")], done(300));
    submit_and_wait(&disk, Queue::Log, vec![]).expect("done");
    assert_eq!(*results.lock().expect("no panic"), (0..=300).map(|n| (n, true)).collect::<Vec<_>>());
    assert_eq!(&read_all(&disk, &path)[..], [&[b'x'; 300][..], b"y"].concat());
}

#[test]
fn dropping_a_disk_finishes_what_was_submitted() {
    let dir = dir();
    let path = dir.path().join("file");
    let submitting = disk();
    submitting.submit(Queue::Log, vec![create(&path)], Box::new(|result| result.expect("created")));
    for offset in 0..1000 {
        let done = Box::new(|result: io::Result<()>| result.expect("written"));
        submitting.submit(Queue::Log, vec![write(&path, offset, b"#")], done);
    }
    drop(submitting);
    assert_eq!(read_all(&disk(), &path), vec![b'#'; 1000]);
}

#[test]
fn a_disk_may_be_dropped_by_its_own_completion() {
    let disk = Arc::new(disk());
    let (sender, receiver) = mpsc::channel();
    let (gate, opened) = mpsc::channel::<()>();
    let last = disk.clone();
    let done = Box::new(move |_| {
        opened.recv().expect("the test opens");
        drop(last);
        sender.send(()).expect("the test waits");
    });
    disk.submit(Queue::Log, Vec::new(), done);
    drop(disk);
    gate.send(()).expect("the completion waits");
    receiver.recv_timeout(COMPLETION_TIMEOUT).expect("the writer thread does not wait for itself");
}

#[test]
fn renamed_and_removed_files_are_not_written_through_old_handles() {
    let (dir, disk) = (dir(), disk());
    let [a, b]: [PathBuf; 2] = ["a", "b"].map(|name| dir.path().join(name));
    let ops = vec![
        create(&a),
        write(&a, 0, b"first"),
        create(&b),
        write(&b, 0, b"second"),
        Op::Rename { from: a.clone(), to: b.clone() },
        write(&b, 5, b" more"),
        Op::SetLen { path: shared(&b), len: 8 },
        Op::Sync { path: shared(&b) },
        Op::SyncDir { path: dir.path().to_owned() },
    ];
    submit_and_wait(&disk, Queue::Snapshot, ops).expect("renamed");
    assert_eq!(disk.list(dir.path()).expect("a list"), ["b"]);
    assert_eq!(read_all(&disk, &b), &b"first mo"[..]);

    let ops = vec![
        Op::Remove { path: b.clone() },
        Op::Remove { path: b.clone() },
        create(&b),
        write(&b, 0, b"new"),
    ];
    submit_and_wait(&disk, Queue::Snapshot, ops).expect("removing twice is no error");
    assert_eq!(read_all(&disk, &b), &b"new"[..]);
    let closed = vec![Op::Close { path: shared(&b) }, write(&b, 3, b"er")];
    submit_and_wait(&disk, Queue::Snapshot, closed).expect("a closed file is opened again");
    assert_eq!(read_all(&disk, &b), &b"newer"[..]);
}

#[test]
fn many_files_stay_within_the_handles_that_are_kept() {
    let (dir, disk) = (dir(), disk());
    let paths: Vec<PathBuf> = (0..100).map(|i| dir.path().join(format!("{i:03}"))).collect();
    for round in 0..3 {
        let ops = paths.iter().flat_map(|path| {
            let created = (round == 0).then(|| create(path));
            created.into_iter().chain([write(path, round, b"#")])
        });
        submit_and_wait(&disk, Queue::Log, ops.collect()).expect("written");
    }
    assert_eq!(disk.list(dir.path()).expect("a list").len(), 100);
    assert!(paths.iter().all(|path| *read_all(&disk, path) == *b"###"));
}

#[test]
fn a_data_dir_has_one_holder_and_the_error_names_it() {
    let dir = dir();
    let (first, second) = (disk(), disk());
    first.lock(dir.path()).expect("free");

    for disk in [&first, &second] {
        let error = disk.lock(dir.path()).expect_err("held");
        assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
        let holder = format!("process {}", std::process::id());
        assert!(error.to_string().contains(&holder), "{error}");
    }
    drop(first);
    second.lock(dir.path()).expect("free again");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test acts as the operator")]
fn nothing_is_done_in_a_directory_that_has_replaced_the_locked_one() {
    static STOPS: Mutex<usize> = Mutex::new(0);
    let stops = || *STOPS.lock().expect("not poisoned");
    let (top, other) = (dir(), disk());
    let disk = disk().stopping_node_with(|_| *STOPS.lock().expect("not poisoned") += 1);
    let [data, moved] = ["data", "moved"].map(|name| top.path().join(name));
    let [file, new] = ["file", "new"].map(|name| data.join(name));
    disk.create_dir(&data).expect("made");
    disk.lock(&data).expect("free");
    submit_and_wait(&disk, Queue::Log, vec![create(&file)]).expect("created");

    std::fs::rename(&data, &moved).expect("moved");
    assert!(DirectoryReplaced::is_cause_of(&disk.create_dir(&data).expect_err("it is elsewhere")));
    assert!(!data.exists());

    other.create_dir(&data).expect("made");
    other.run(vec![create(&file), write(&file, 0, b"theirs")]).expect("written");
    let results = [
        disk.run(vec![create(&new)]),
        disk.run(vec![write(&file, 0, b"ours")]),
        disk.run(vec![Op::Rename { from: file.clone(), to: new.clone() }]),
        disk.run(vec![Op::SyncDir { path: data.clone() }]),
        submit_and_wait(&disk, Queue::Snapshot, vec![Op::Remove { path: file.clone() }]),
        disk.create_dir(&new),
        disk.check_lock(&data),
        disk.read(&file, 0, 1).map(drop),
        disk.len(&file).map(drop),
        disk.list(&data).map(drop),
    ];
    assert_eq!(stops(), 1 + results.len());
    assert!(results.iter().all(|result| result.as_ref().is_err_and(DirectoryReplaced::is_cause_of)));

    // An open file stays in the locked directory, and other directories are not affected.
    submit_and_wait(&disk, Queue::Log, vec![write(&file, 0, b"ours")]).expect("written");
    assert_eq!(*read_all(&disk, &moved.join("file")), *b"ours");
    assert_eq!(other.list(&data).expect("a list"), ["file"]);
    assert_eq!(*read_all(&other, &file), *b"theirs");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test acts as the operator")]
fn a_lock_outlasts_the_deletion_of_its_file_and_of_its_directory() {
    let (top, first, second) = (dir(), disk(), disk());
    let data = top.path().join("data");
    let is_held = || second.lock(&data).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy);
    first.create_dir(&data).expect("made");
    first.lock(&data).expect("free");

    std::fs::remove_file(data.join(LOCK_FILE)).expect("deleted");
    assert!(is_held());
    assert!(first.list(&data).expect("a list").is_empty());
    first.check_lock(&data).expect("the same directory");
    assert_eq!(first.list(&data).expect("a list"), [LOCK_FILE]);

    std::fs::remove_dir_all(&data).expect("deleted");
    first.create_dir(&data.join("log")).expect("made again");
    assert_eq!(first.list(&data).expect("a list"), [LOCK_FILE, "log"]);
    assert!(is_held());
}

#[test]
fn symbolic_links_lead_to_a_locked_directory_and_out_of_it() {
    let (top, disk) = (dir(), disk());
    let [data, link, log] = ["data", "link", "log"].map(|name| top.path().join(name));
    disk.create_dir(&data).expect("made");
    disk.create_dir(&log).expect("made");
    std::os::unix::fs::symlink(&data, &link).expect("linked");
    std::os::unix::fs::symlink(&log, data.join("log")).expect("linked");

    disk.lock(&link).expect("free");
    disk.run(vec![create(&link.join("log/file")), Op::SyncDir { path: link.clone() }]).expect("created");
    assert_eq!(disk.list(&log).expect("a list"), ["file"]);
}

#[test]
fn dirs_are_made_with_their_parents_and_listed_when_missing() {
    let (dir, disk) = (dir(), disk());
    let deep = dir.path().join("a/b/c");
    assert!(disk.list(&deep).expect("a missing directory is empty").is_empty());
    disk.create_dir(&deep).expect("made");
    disk.create_dir(&deep).expect("making it again is no error");
    disk.run(vec![create(&deep.join("z")), create(&deep.join("y"))]).expect("created");
    assert_eq!(disk.list(&deep).expect("a list"), ["y", "z"]);
    disk.create_dir(&deep.join("z")).expect_err("a file is in the way");
}

#[test]
fn the_boot_is_the_same_for_all_disks_of_a_machine() {
    assert!(!disk().boot_id().is_empty());
    assert_eq!(disk().boot_id(), disk().boot_id());
}

#[test]
fn a_replacement_stops_the_node_only_if_it_fails_from_the_rename_on() {
    static STOPS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let stops = || STOPS.lock().expect("not poisoned").clone();
    let disk = disk().stopping_node_with(|error| STOPS.lock().expect("not poisoned").push(error.to_string()));
    let dir = dir();
    let replace = |name: &str, temporary: &str| {
        let path = dir.path().join(name);
        quorate_env::replace::replace_file(&disk, &path, &dir.path().join(temporary), &Bytes::from("new"))
    };
    disk.create_dir(&dir.path().join("directory")).expect("created");

    replace("file", "file.new").expect("replaced");
    replace("file", "directory").expect_err("the temporary file cannot be created");
    assert!(stops().is_empty());

    replace("directory", "file.new").expect_err("the rename fails");
    assert!(matches!(&stops()[..], [why] if why.contains("may take effect at the next start")));
}

/// The real disk, whose renames and fsyncs of directories fail as planned.
struct FailingDisk {
    real: RealDisk,
    /// The error numbers of the next such operations, in order. 0 is success.
    errors: Mutex<std::vec::IntoIter<i32>>,
    has_stopped: Mutex<bool>,
}

impl Disk for FailingDisk {
    fn run(&self, ops: Vec<Op>) -> io::Result<()> {
        for op in ops {
            if matches!(op, Op::Rename { .. } | Op::SyncDir { .. })
                && let Some(error @ 1..) = self.errors.lock().expect("not poisoned").next()
            {
                return Err(io::Error::from_raw_os_error(error));
            }
            self.real.run(vec![op])?;
        }
        Ok(())
    }

    fn stop_node(&self, _: &io::Error) {
        *self.has_stopped.lock().expect("not poisoned") = true;
    }

    fn submit(&self, queue: Queue, ops: Vec<Op>, done: quorate_env::Completion) {
        self.real.submit(queue, ops, done);
    }

    fn read(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        self.real.read(path, offset, len)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.real.list(path)
    }

    fn len(&self, path: &Path) -> io::Result<Option<u64>> {
        self.real.len(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.real.create_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<()> {
        self.real.lock(path)
    }

    fn boot_id(&self) -> String {
        self.real.boot_id()
    }
}

#[test]
fn a_refused_rename_stops_the_node_only_after_an_uncertain_attempt() {
    use quorate_env::replace::replace_file;
    use rustix::io::Errno;

    // Returns the contents after a failed replacement, and whether the node has stopped.
    let fail_with = |errors: &[i32]| {
        let dir = dir();
        let path = dir.path().join("file");
        let temporary = dir.path().join("file.new");
        let errors = Mutex::new(Vec::from(errors).into_iter());
        let disk = FailingDisk { real: disk(), errors, has_stopped: Mutex::new(false) };

        replace_file(&disk.real, &path, &temporary, &Bytes::from("old")).expect("replaced");
        replace_file(&disk, &path, &temporary, &Bytes::from("new")).expect_err("it fails");
        (disk.read(&path, 0, 10).expect("read"), disk.has_stopped.into_inner().expect("not poisoned"))
    };

    let eio = Errno::IO.raw_os_error();
    for refusal in [Errno::NOSPC, Errno::DQUOT, Errno::ROFS, Errno::ACCESS].map(Errno::raw_os_error) {
        assert_eq!(fail_with(&[refusal, refusal]), (Bytes::from("old"), false));
        assert_eq!(fail_with(&[eio, refusal]), (Bytes::from("old"), true));
        // The first rename succeeds, and the fsync of the directory fails.
        assert_eq!(fail_with(&[0, refusal, refusal]), (Bytes::from("new"), true));
    }
}
