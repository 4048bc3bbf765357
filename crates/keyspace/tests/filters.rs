//! Bloom and cuckoo filters: replies, limits and notifications.

mod formats;
pub(crate) mod model;

use quorate_keyspace::{Interest, KeyspaceEvent};

use crate::replica::Replica;
use crate::transcript::check;

/// A command line that ends with `count` different items.
fn with_items(start: &str, count: usize) -> String {
    (0..count).fold(start.to_owned(), |line, n| format!("{line} item{n}"))
}

#[test]
fn bloom_replies() {
    check(
        r#"
        BF.RESERVE f 0.001 2 EXPANSION 3 => +OK
        BF.RESERVE f 0.1 9 => -ERR item exists
        EXPIRE f 100 => 1
        BF.ADD f x => 1
        BF.MADD f x y y z => [0, 1, 0, 1]
        BF.INSERT f CAPACITY 7 NOCREATE ITEMS ITEMS "" => [1, 1]
        BF.MEXISTS f x "" ITEMS w => [1, 1, 1, 0]
        BF.CARD f => 5
        BF.INFO f => [+Capacity, 8, +Size, 184, +Number of filters, 2, +Number of items inserted, 5, +Expansion rate, 3]
        BF.INFO f items => [5]
        TTL f => 100
        BF.EXISTS none x => 0
        BF.CARD none => 0
        BF.INSERT fixed NONSCALING CAPACITY 1 ITEMS x x y z => [1, 0, -ERR non scaling filter is full]
        BF.ADD fixed y => -ERR non scaling filter is full
        BF.ADD fixed x => 0
        BF.RESERVE coarse 0.99 1000 EXPANSION 0 => +OK
        BF.INFO coarse SIZE => [464]
        BF.SCANDUMP f -1 => [0, ""]
        HELLO 3
        BF.ADD f x => #f
        BF.MADD f v x => [#t, #f]
        BF.EXISTS f v => #t
        BF.MEXISTS none x => [#f]
        BF.INFO coarse EXPANSION => {+Expansion rate: nil}
        "#,
    );
}

#[test]
fn cuckoo_replies() {
    check(
        "
        CF.RESERVE f 1000 BUCKETSIZE 3 MAXITERATIONS 7 EXPANSION 3 => +OK
        CF.RESERVE f 1000 => -ERR item exists
        CF.SCANDUMP f 0 => [0, nil]
        CF.INSERT f NOCREATE ITEMS x x y => [1, 1, 1]
        CF.INSERTNX f ITEMS x z z => [0, 1, 0]
        CF.ADDNX f y => 0
        CF.COUNT f x => 2
        CF.DEL f y => 1
        CF.DEL f y => 0
        CF.MEXISTS f x y => [1, 0]
        CF.INFO f => [+Size, 1592, +Number of buckets, 512, +Number of filters, 1, +Number of items inserted, 3, \
            +Number of items deleted, 1, +Bucket size, 3, +Expansion rate, 4, +Max iterations, 7]
        CF.COUNT none x => 0
        CF.RESERVE fixed 512 BUCKETSIZE 1 EXPANSION 0 => +OK
        CF.INSERT fixed ITEMS x x x y => [1, 1, -1, 1]
        CF.ADD fixed x => -Filter is full
        HELLO 3
        CF.INSERT fixed ITEMS x z => [#f, #t]
        CF.INSERTNX fixed ITEMS x w => [0, 1]
        CF.ADD new x => #t
        CF.DEL new x => #t
        CF.EXISTS new x => #f
        EXISTS new => 1
        ",
    );
}

#[test]
fn bad_arguments_create_nothing() {
    check(
        "
        BF.RESERVE f nan 5 => -ERR bad error rate
        BF.RESERVE f -0.5 5 => -ERR error rate must be in the range (0.000000, 1.000000)
        BF.RESERVE f 0.1 1.5 => -ERR bad capacity
        BF.RESERVE f 0.1 1073741825 => -ERR capacity must be in the range [1, 1073741824]
        BF.RESERVE f 0.01 1073741824 => -ERR filter exceeds maximum allowed size (512 MiB)
        BF.RESERVE f 0.1 5 EXPANSION => -ERR no expansion
        BF.RESERVE f 0.1 5 EXPANSION 32769 => -ERR expansion must be in the range [0, 32768]
        BF.RESERVE f 0.1 5 EXPANSION 1 NONSCALING => -Nonscaling filters cannot expand
        BF.RESERVE f 0.1 5 NOSCALING => -ERR syntax error
        BF.INSERT f ERROR 1 ITEMS x => -Bad error rate
        BF.INSERT f CAPACITY 0 ITEMS x => -Bad capacity
        BF.INSERT f EXPANSION -1 ITEMS x => -Bad expansion
        BF.INSERT f x y => -Unknown argument received
        BF.INSERT f NONSCALING ITEMS => -ERR wrong number of arguments for 'bf.insert' command
        BF.INSERT f NOCREATE ITEMS x => -ERR not found
        BF.LOADCHUNK f 1 x => -ERR received bad data
        BF.LOADCHUNK f 2 x => -ERR not found
        BF.SCANDUMP f 0 => -ERR not found
        CF.RESERVE f x => -Bad capacity
        CF.RESERVE f 7 BUCKETSIZE 4 => -Capacity must be in the range [2 * BUCKETSIZE, 1073741824]
        CF.RESERVE f 1073741824 => -ERR filter exceeds maximum allowed size (512 MiB)
        CF.RESERVE f 999 BUCKETSIZE 256 => -BUCKETSIZE: value must be in the range [1, 255]
        CF.RESERVE f 999 MAXITERATIONS 0 => -MAXITERATIONS: value must be in the range [1, 65535]
        CF.RESERVE f 999 EXPANSION x => -Couldn't parse EXPANSION
        CF.RESERVE f 999 EXPANSION => -ERR wrong number of arguments for 'cf.reserve' command
        CF.INSERT f CAPACITY 9 => -ERR wrong number of arguments for 'cf.insert' command
        CF.INSERTNX f NOCREATE ITEMS x => -ERR not found
        CF.LOADCHUNK f 0 x => -Invalid position
        CF.LOADCHUNK f 1 x => -Invalid header
        CF.DEL f x => -Not found
        CF.COMPACT f => -Cuckoo filter was not found
        DBSIZE => 0
        BF.ADD f x => 1
        BF.INFO f x => -Invalid information value
        BF.LOADCHUNK f -9223372036854775808 x => -ERR received bad data
        BF.LOADCHUNK f 146 x => -ERR invalid offset - no link found
        BF.LOADCHUNK f 146 xy => -ERR invalid chunk - Too big for current filter
        CF.MEXISTS f x => -WRONGTYPE Operation against a key holding the wrong kind of value
        CF.RESERVE f 9 => -WRONGTYPE Operation against a key holding the wrong kind of value
        ",
    );
}

#[test]
fn only_a_change_breaks_a_watch_and_notifies() {
    let mut r = Replica::new(1);
    r.run(0, "\0directory.set config.notify-keyspace-events Kd");
    r.keyspace.set_interest(Interest { messages: true, keys: false });
    for (line, changes) in [
        ("bf.reserve b 0.001 4 NONSCALING", true),
        ("bf.reserve b 0.001 4", false),
        ("bf.add b x", true),
        ("bf.add b x", false),
        ("bf.madd b x y z", true),
        ("bf.madd b x y z", false),
        ("bf.insert b ITEMS v w", true),
        ("bf.insert b ITEMS v w", false),
        ("bf.loadchunk b 2 x", true),
        ("bf.loadchunk b 99 x", false),
        ("cf.reserve c 512 BUCKETSIZE 1 EXPANSION 0", true),
        ("cf.insert c ITEMS x x x", true),
        ("cf.insert c ITEMS x x x", false),
        ("cf.add c x", false),
        ("cf.addnx c y", true),
        ("cf.insertnx c ITEMS x y", false),
        ("cf.del c y", true),
        ("cf.del c y", false),
        ("cf.compact c", true),
        ("cf.compact c", false),
        ("cf.loadchunk c 2 x", true),
        ("cf.add d x", true),
    ] {
        let words = Vec::from_iter(line.split(' '));
        let watch = r.watch(words[1]);
        r.run(0, line);
        let events = r.keyspace.take_events();
        assert_eq!(events.len(), usize::from(changes), "{line}");
        assert!(
            events
                .iter()
                .all(|e| matches!(e, KeyspaceEvent::Notification { event, .. } if *event == words[0]))
        );
        assert_eq!(r.exec(&[watch], &[]), if changes { "nil-array" } else { "[]" }, "{line}");
    }
}

#[test]
fn a_command_that_exceeds_a_size_limit_changes_nothing() {
    let mut r = Replica::new(1);
    r.run(0, "\0directory.set config.maxmemory 2000000");
    let (oom, too_large) = ("-OOM the filter would be larger", "-ERR filter exceeds maximum");
    for (reserve, line, error) in [
        ("PING", "BF.RESERVE f 0.01 2000000".to_owned(), oom),
        ("PING", "CF.INSERT f CAPACITY 2000000 ITEMS x".to_owned(), oom),
        ("PING", with_items("BF.INSERT f EXPANSION 32768 ITEMS", 110), oom),
        ("BF.RESERVE f 0.01 100 EXPANSION 32768", with_items("BF.MADD f", 110), oom),
        ("BF.RESERVE f 1e-300 100 EXPANSION 32768", with_items("BF.MADD f", 110), too_large),
        ("CF.RESERVE f 1024 EXPANSION 32768", "CF.INSERT f ITEMS x x x x x".to_owned(), oom),
        ("CF.RESERVE f 16384 EXPANSION 32768", "CF.INSERT f ITEMS x x x x x".to_owned(), too_large),
    ] {
        r.run(0, "DEL f");
        r.run(0, reserve);
        let before = r.run(0, "DUMP f");
        assert!(r.run(0, &line).starts_with(error), "{line}");
        assert_eq!(r.run(0, "DUMP f"), before);
    }
}

#[test]
fn layers_and_work_are_limited() {
    let mut r = Replica::new(1);
    // The error rate of a new layer reaches 0.
    r.run(0, "BF.RESERVE b 1e-307 1 EXPANSION 1");
    let replies = Vec::from_iter((0..200).map(|n| r.run(0, &format!("BF.ADD b {n}"))));
    assert!(replies.iter().any(|reply| reply == "-ERR filter is full and cannot add another sub-filter"));

    r.run(0, &format!("CF.INSERT c ITEMS{}", " x".repeat(125)));
    assert_eq!(r.run(0, "CF.ADD c y"), "-Maximum expansions reached");
    r.keyspace.check_reload().unwrap();
    (0..121).for_each(|_| assert_eq!(r.run(0, "CF.DEL c x"), "1"));
    assert!(r.run(0, "CF.INFO c").contains("+Number of filters, 1,"));
    assert_eq!(r.run(0, "CF.COUNT c x"), "4");

    r.run(0, "CF.RESERVE slow 510 BUCKETSIZE 255 MAXITERATIONS 65535 EXPANSION 0");
    assert!(r.run(0, &with_items("CF.INSERT slow ITEMS", 600)).starts_with("-ERR too many items"));
    assert_eq!(r.run(0, "CF.EXISTS slow item0"), "0");
}
