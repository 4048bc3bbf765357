//! JSON documents and filters in active-active regions.

use quorate_inject::{Bug, inject};
use quorate_keyspace::psync::Merge;
use quorate_keyspace::regions::LostValue;
use quorate_keyspace::{Interest, Keyspace, KeyspaceEvent, Random};

use super::group::{Group, assert_same, contents};
use super::random::{disturb, seeds};
use super::shared_state::{take_over_from_east, try_replay};
use super::{EAST, WEST, concurrently};
use crate::lost_writes::conflicting_module_writes;
use crate::redis_replica;

const CREATE: &str = r#"JSON.SET k $ {"n":1,"s":"x","t":true,"a":[1,2,3],"o":{"n":1,"p":{"q":1}},"on":1}"#;

/// Writes of that document, with their paths. `N` differs between the regions.
const REPLACING: [(&str, &str); 14] = [
    (r#"JSON.SET k $ {"n":N,"s":"N","t":N,"a":[N],"o":{"n":N,"p":{"q":N}},"on":N}"#, "/"),
    ("JSON.SET k n N", "/n/"),
    ("JSON.NUMMULTBY k $.n N", "/n/"),
    ("JSON.TOGGLE k $.t", "/t/"),
    ("JSON.MSET k $.on N", "/on/"),
    (r#"JSON.SET k $.o {"n":N,"p":{"q":N}}"#, "/o/"),
    ("JSON.SET k $.o.n N", "/o/n/"),
    ("JSON.SET k $.o.p N", "/o/p/"),
    (r#"JSON.MERGE k $ {"o":{"p":{"q":N}}}"#, "/o/p/q/"),
    ("JSON.SET k $.a[0] N", "/a/"),
    ("JSON.DEL k $.a[1]", "/a/"),
    ("JSON.ARRPOP k $.a", "/a/"),
    ("JSON.ARRTRIM k $.a 1 1", "/a/"),
    ("JSON.ARRINSERT k $.a 0 N", "/a/"),
];
const ADDING: [(&str, &str); 4] = [
    ("JSON.NUMINCRBY k $.n N", "/n/"),
    ("JSON.NUMINCRBY k $.o.n N", "/o/n/"),
    (r#"JSON.STRAPPEND k $.s "N""#, "/s/"),
    ("JSON.ARRAPPEND k $.a N [N]", "/a/"),
];

fn with_number(line: &str, number: &str) -> String {
    let (name, rest) = line.split_once(' ').unwrap();
    format!("{name} {}", rest.replace('N', number))
}

#[test]
pub(crate) fn a_json_write_is_listed_exactly_if_a_later_one_replaces_its_path() {
    let writes = [&REPLACING[..], &ADDING].concat();
    let pairs = Vec::from_iter(writes.iter().flat_map(|east| writes.iter().map(move |west| [*east, *west])));
    let (mut group, mut server) = (Group::new(2), crate::replica::Replica::new(0));
    let on_key = |line: &str, pair: usize| line.replace(" k ", &format!(" {pair} "));
    for (r, number) in [(EAST, ""), (EAST, "5"), (WEST, "7")] {
        for (pair, sides) in pairs.iter().enumerate() {
            let line = on_key(
                &if number.is_empty() { CREATE.into() } else { with_number(sides[r].0, number) },
                pair,
            );
            assert!(!group.run(r, &line).starts_with('-'), "{line}");
            server.run_args(0, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
        }
        if number.is_empty() {
            group.settle();
        }
    }
    group.merged("DBSIZE");
    for (pair, [east, west]) in pairs.iter().enumerate() {
        let loses = REPLACING.contains(west) && (east.1.starts_with(west.1) || west.1.starts_with(east.1));
        let listed =
            group.regions[WEST].leader.keyspace.conflicts(None, 9, |key| key == pair.to_string().as_bytes());
        assert_eq!(listed.unwrap().len(), usize::from(loses), "{east:?} {west:?}");
        let read = format!("JSON.GET {pair}");
        assert!(loses || group.read(EAST, &read) == server.run(0, &read), "{east:?} {west:?}");
    }
}

#[test]
fn deletions_and_new_members_conflict_only_where_they_meet() {
    let merge = r#"JSON.MERGE new $ {"o":{"mN":1}}"#;
    for (east, west, listed) in [
        ("JSON.DEL k $.o", "JSON.SET k $.o.n 2", r#"refused west: JSON.SET k $["o"]["n"] 2"#),
        ("JSON.DEL k $.n", "JSON.NUMINCRBY k $.n 2", r#"refused west: JSON.NUMINCRBY k $["n"] 2"#),
        ("JSON.DEL k", "JSON.SET k $.n 2", r#"refused west: JSON.SET k $["n"] 2"#),
        ("SET k 1", "JSON.SET k $ 2", "refused west: JSON.SET k $ 2"),
        ("JSON.DEL k", "JSON.SET k $ 2", "overwritten east: DEL k"),
        ("JSON.SET k $.o.m 2", "JSON.DEL k $.o", r#"overwritten east: JSON.SET k $["o"]["m"] 2"#),
        ("JSON.SET k $.o.m 2", "DEL k", r#"overwritten east: JSON.SET k $["o"]["m"] 2"#),
        ("JSON.DEL k $.n", "JSON.SET k $.n 1", r#"overwritten east: JSON.DEL k $["n"]"#),
        ("JSON.DEL k $.o.n", r#"JSON.SET k $.o {"n":1}"#, r#"overwritten east: JSON.DEL k $["o"]["n"]"#),
        ("JSON.SET k $.m 1 NX", "JSON.SET k $.m 1 NX", r#"overwritten east: JSON.SET k $["m"] 1"#),
        ("JSON.SET k $.n 2", "JSON.GET k; JSON.SET k $.n 2", r#"overwritten east: JSON.SET k $["n"] 2"#),
        ("JSON.CLEAR k $.o", "JSON.SET k $.o.n 2", r#"overwritten east: JSON.SET k $["o"] {}"#),
        ("EXPIRE k 900", "JSON.SET k $.n 2", r#"expires west: JSON.SET k $["n"] 2"#),
        ("JSON.SET k $.m 1", "JSON.SET k $.m 1", ""),
        ("JSON.DEL k $.o.n", "JSON.SET k $.o {}", ""),
        ("JSON.DEL k $.o.n", "JSON.DEL k $.o", ""),
        ("JSON.DEL k $.o", "JSON.DEL k $.o.n", ""),
        ("JSON.SET k $.o {}", "JSON.SET k $.o.m 1", ""),
        (&with_number(merge, "1"), &with_number(merge, "2"), ""),
    ] {
        let mut group = concurrently(CREATE, east, west);
        group.merged("DBSIZE");
        assert_eq!(group.conflicts(EAST).join("; "), listed, "{east} | {west}");
    }
    let mut group = concurrently(CREATE, "JSON.ARRAPPEND k $.a 4", "JSON.ARRPOP k $.a 0");
    group.merged("DBSIZE");
    let lost = group.regions[EAST].leader.keyspace.conflicts(None, 1, |_| true).unwrap().remove(0).value;
    assert!(matches!(lost, LostValue::Text(text) if text == b"[1,2,3,4]"));
}

/// The filters are tiny and inaccurate, so many additions reply 0 or fail.
#[test]
pub(crate) fn a_merged_bloom_filter_has_every_accepted_item() {
    for seed in seeds(2) {
        let (mut accepted, mut item) = (Vec::new(), 0);
        let mut group = disturb(seed, 900, |group, r, random| {
            item += 1;
            let (key, size) = (item / 100, ["0.9 40", "0.0001 2 NONSCALING", "0.0001 3"][r % 3]);
            if random.below(8) > 0 {
                group.run(r, &format!("BF.RESERVE {key} {size}"));
            }
            let lines = match random.below(4) {
                0 => format!("BF.ADD {key} {item}"),
                1 => format!("PING; BF.MADD {key} {item}"),
                2 => format!("BF.INSERT {key} CAPACITY 5 ITEMS {item}"),
                _ => format!("EVAL return(redis.call('BF.ADD',KEYS[1],{item})) 1 {key}"),
            };
            if !group.run(r, &lines).contains('-') {
                accepted.push(format!("BF.EXISTS {key} {item}"));
            }
        });
        assert!(accepted.len() > 100);
        accepted.iter().for_each(|read| assert_eq!(group.read(WEST, read), "1", "seed {seed}: {read}"));
        assert!(group.conflicts(EAST).iter().all(|conflict| conflict.contains("BF.RESERVE")));
    }
}

#[test]
fn an_item_that_got_an_error_is_not_added_elsewhere() {
    let mut group = Group::new(2);
    group.run(EAST, "BF.ADD f a");
    assert!(group.run(WEST, "BF.INSERT f CAPACITY 1 NONSCALING ITEMS b c").contains("full"));
    assert_eq!(group.merged("BF.MEXISTS f a b c"), "[1, 1, 0]");
}

#[test]
fn a_small_change_of_a_homed_value_is_a_small_effect() {
    let mut group = Group::new(2);
    assert!(group.run(EAST, "CF.ADD shared a").starts_with("-NOHOME cuckoo"));
    group.run(EAST, &format!("JSON.SET home:j $ [{}1]", "12345,".repeat(5000)));
    group.settle();
    group.run_args(WEST, &[b"\0directory.set", b"config.notify-keyspace-events", b"KEd"]);
    group.regions[WEST].leader.keyspace.set_interest(Interest { messages: true, keys: false });
    let reply = group.run(
        EAST,
        "CF.RESERVE home:c 30000; CF.INSERT home:c ITEMS a b; CF.DEL home:c a; BF.RESERVE home:b 0.01 30000; \
         BF.ADD home:b a; JSON.SET home:j $[7] 1; JSON.ARRPOP home:j; JSON.FORGET home:j $[9]; JSON.MSET \
         home:j $[1] 1; JSON.ARRAPPEND home:j $ 2",
    );
    assert!(!reply.contains('-'), "{reply}");
    group.exchange(EAST);
    assert!(group.regions[EAST].changesets.values().all(|changeset| changeset.bytes().len() < 1000));
    group.exchange(WEST);
    let events =
        group.regions[WEST].leader.keyspace.take_events().into_iter().filter_map(|event| match event {
            KeyspaceEvent::Notification { event, .. } => Some(event),
            _ => None,
        });
    assert_eq!(Vec::from_iter(events), ["json.set", "json.arrpop", "json.del", "json.set", "json.arrappend"]);
    assert_eq!(group.merged("CF.MEXISTS home:c a b"), "[0, 1]");
}

/// A write of a document or a Bloom filter whose key has this prefix.
fn any_write(random: &mut Random, prefix: &str) -> String {
    let others =
        ["JSON.SET k $.o.mN 1", "JSON.DEL k $.o.mN", "BF.MADD kf N iN", "EXPIRE k 900N", "PERSIST k"];
    let all = Vec::from_iter(REPLACING.iter().chain(&ADDING).map(|write| write.0).chain(others.repeat(2)));
    let line = all[random.below(all.len() as u64) as usize];
    with_number(line, &random.below(9).to_string()).replace(" k", &format!(" {prefix}k"))
}

#[test]
fn a_redis_replica_gets_the_changes_of_other_regions() {
    let (mut group, mut random, mut merge, mut replica) =
        (Group::new(2), Random::new(1), Merge::new(1), Keyspace::new(16));
    group.regions[WEST].leader.keyspace.psync_source().begin_full_sync(0);
    group.run(
        EAST,
        &format!("{CREATE}; {}; BF.RESERVE kf 0.01 3; BF.ADD home:kf a", CREATE.replace(" k", " home:k")),
    );
    let mut whole = 0;
    for _ in 0..100 {
        group.pass(20, 10);
        let keyspace = &mut group.regions[WEST].leader.keyspace;
        let lines = redis_replica::reported(&mut merge, std::slice::from_mut(keyspace));
        redis_replica::replay(&mut replica, &mut 0, &lines, &|| redis_replica::text(&lines));
        assert_eq!(
            redis_replica::contents(keyspace, 0),
            redis_replica::contents(&replica, 0),
            "{}",
            redis_replica::text(&lines)
        );
        whole += lines.iter().filter(|line| line[0] == b"RESTORE").count();
        for (r, prefix) in [(EAST, "home:"), (EAST, ""), (random.below(2) as usize, "")] {
            group.run(r, &any_write(&mut random, prefix));
        }
    }
    assert!(whole < 12, "{whole} whole values");
}

#[test]
fn a_json_write_is_conditional_if_it_has_passed_a_filter_or_a_position() {
    for (write, is_conditional) in [
        ("JSON.SET k $.o[?(@.q==1)].q 0", true),
        ("JSON.MSET k $.o[?(@.q==1)].q 0", true),
        (r#"JSON.MERGE k $.o[?(@.q==1)] {"q":0}"#, true),
        ("JSON.DEL k $.o[?(@.q==1)]", true),
        ("JSON.NUMINCRBY k $.o[?(@.q>0)].q -1", true),
        (r#"JSON.STRAPPEND k $[?(@=="x")] "y""#, true),
        (r#"JSON.NUMINCRBY k $.a["total",0] 1"#, true),
        ("JSON.SET k $['*'] [1]", false),
    ] {
        for bug in [None, Some(Bug::JsonConditionGuessed)] {
            let _bug = inject(bug);
            let mut group = Group::new(2);
            group.run(EAST, CREATE);
            group.settle();
            for region in [EAST, WEST] {
                assert!(!group.run(region, write).starts_with('-'), "{write}");
            }
            group.merged("DBSIZE");

            let listed = group.regions[WEST].leader.keyspace.conflicts(None, 9, |_| true).unwrap();
            assert_eq!(listed.len() == usize::from(is_conditional), bug.is_none(), "{write}");
        }
    }
}

#[test]
fn void_writes_are_repeated() {
    let (mut group, mut random) = (Group::new(2), Random::new(2));
    group.run(EAST, CREATE);
    group.settle();
    group.isolate(EAST);
    group.run(EAST, "CF.INSERT home:c ITEMS a b; CF.DEL home:c a; BF.RESERVE kf 1e-9 3 EXPANSION 4");
    for prefix in ["", "home:"].repeat(100) {
        group.run(EAST, &any_write(&mut random, prefix));
    }
    group.run(EAST, "PERSIST k; PERSIST home:k");
    let (expected, file) = (contents(&group.regions[EAST].leader), take_over_from_east(&mut group));
    assert_eq!(try_replay(&mut group, &file), [""; 0]);
    assert_same(&expected, &contents(&group.regions[WEST].leader), "the void writes and their replay");
}

#[test]
fn a_void_write_that_cannot_be_repeated_is_reported() {
    for (void, newer) in [
        ("JSON.ARRPOP k $.a", "JSON.ARRAPPEND k $.a 4"),
        ("JSON.SET k $.a[0] 9", "JSON.ARRINSERT k $.a 0 4"),
        ("JSON.SET k $.o.m 1", "JSON.DEL k $.o"),
        ("JSON.NUMINCRBY k $.n 1", "JSON.SET k $.n null"),
        ("JSON.ARRAPPEND k $.a 1", "JSON.DEL k $.a"),
        ("BF.ADD kf a", "BF.INSERT kf CAPACITY 1 NONSCALING ITEMS b"),
    ] {
        let on_both = |line: &str| format!("{line}; {}", line.replace(" k", " home:k"));
        let mut group = concurrently(&on_both(CREATE), void, "PING");
        group.run(EAST, &void.replace(" k", " home:k"));
        let file = take_over_from_east(&mut group);
        group.run(WEST, &on_both(newer));
        let expected = contents(&group.regions[WEST].leader);
        assert_eq!(try_replay(&mut group, &file).len(), 2, "{void}");
        assert_same(&expected, &contents(&group.regions[WEST].leader), void);
    }
}

#[test]
fn a_conflicting_void_write_is_skipped_whole() {
    for [shared, void, newer] in conflicting_module_writes() {
        for has_newer in [false, true] {
            let mut group = concurrently(&shared, "INCR unrelated", "PING");
            group.run(EAST, &void);
            let (mut expected, file) =
                (contents(&group.regions[EAST].leader), take_over_from_east(&mut group));
            if has_newer {
                group.run(WEST, &format!("{newer}; INCR unrelated"));
                expected = contents(&group.regions[WEST].leader);
                group.run(WEST, "DEL unrelated");
            }
            let errors = try_replay(&mut group, &file);
            assert_eq!(errors.is_empty(), !has_newer, "{void:.200}: {errors:?}");
            assert!(errors.iter().all(|error| error.starts_with("-CONFLICT")), "{errors:?}");
            assert_same(&expected, &contents(&group.regions[WEST].leader), &format!("{void:.200}"));
        }
    }
}

#[test]
fn a_void_transaction_on_a_shared_document_is_not_torn() {
    for (is_once, newer, expected) in [(false, "k o.m", "1"), (true, "k o.m", "1"), (true, "other $", "2")] {
        let mut group = Group::new(2);
        group.run(EAST, &format!("{CREATE}; SET n 1"));
        let first = if is_once { format!("ONCE {} 1", group.run(EAST, "ONCE")) } else { "PING".into() };
        group.settle();
        group.cut(EAST, WEST);
        group.run(EAST, &format!("{first}; INCR n; JSON.SET k n 2; JSON.DEL k o"));
        let file = take_over_from_east(&mut group);
        group.run(WEST, &format!("JSON.SET {newer} 1"));
        assert_eq!(try_replay(&mut group, &file).is_empty(), expected == "2");
        assert_eq!(
            ["GET n", "JSON.GET k n"].map(|read| group.read(WEST, read).replace('"', "")),
            [expected; 2]
        );
    }
}

#[test]
fn a_void_cancellation_fails_newer_dependents() {
    for void in ["QJOB CANCEL home:q pay", "QPOP home:q 9000; QJOB ABORT home:q pay"] {
        let mut group = concurrently("QADD home:q x ID pay", void, "PING");
        let file = take_over_from_east(&mut group);
        group.run(WEST, "QADD home:q x ID ship AFTER pay");
        assert_eq!(try_replay(&mut group, &file), [""; 0]);
        assert!(!group.run(WEST, "QPOP home:q 9000").contains("ship"), "{void}");
        assert!(group.run(WEST, "QINFO home:q ID ship").contains("did not complete"), "{void}");
    }
}

#[test]
fn a_path_means_the_same_in_every_region() {
    let mut group = Group::new(2);
    group.run(EAST, r#"JSON.SET home:j $ {"id":7,"é":[1],"l":[{"s":"a"},{"s":"b"}]}"#);
    group.run(EAST, r#"JSON.SET home:j $["\u00e9"][0] 2; JSON.DEL home:j $.*[?(@.s!="a"&&@!=2)]"#);
    assert_eq!(group.merged("JSON.GET home:j $.id"), r#""[7]""#);
    assert_eq!(group.merged("JSON.GET home:j $.é"), r#""[[2]]""#);
    assert_eq!(group.merged("JSON.ARRLEN home:j l"), "1");
}

#[test]
fn a_void_path_of_version_8_names_the_same_member_at_version_9() {
    let mut group = Group::at_level(8, 2);
    group.run(EAST, r#"JSON.SET home:j $ {"c:\\new":[1],"c:\new":[1],"\\d":[1],"q\"":[1]}"#);
    group.settle();
    group.isolate(EAST);
    for name in [r"c:\new", r"\d", r#"q\""#] {
        group.run(EAST, &format!(r#"JSON.SET home:j $["{name}"][0] 2"#));
    }
    let expected = group.read(EAST, "JSON.GET home:j");
    assert_eq!(expected.matches("[2]").count(), 3, "{expected}");
    let file = take_over_from_east(&mut group);

    group.regions[WEST].leader.level = 9;
    group.pass(500, 100);
    assert_eq!(group.regions[WEST].leader.keyspace.level().level, 9);
    assert_eq!(try_replay(&mut group, &file), [""; 0]);
    assert_eq!(group.read(WEST, "JSON.GET home:j"), expected);
}
