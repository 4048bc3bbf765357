//! Rebuilds that take many exchanges, while clients write and regions come and go.

use quorate_keyspace::regions::Change;

use super::group::Group;
use super::{EAST, NORTH, WEST, detach};

#[test]
pub(crate) fn a_key_that_has_ended_and_returned_is_installed() {
    let mut group = Group::new(2);
    detach(&mut group, WEST);
    group.run(EAST, "RPUSH l a");
    group.run(WEST, "DEL l");
    group.pass(20_000, 500);
    ["RPUSH l b c", "LTRIM l 0 1", "LPOP l 2"].iter().for_each(|line| _ = group.run(EAST, line));
    group.pass(2000, 100);
    group.inbox_len_max = 3;
    assert_eq!(group.merged("LRANGE l 0 -1"), r#"["c"]"#);
}

#[test]
pub(crate) fn the_losing_deletion_of_a_new_key_is_listed_if_the_winner_had_the_key() {
    let mut group = Group::new(3);
    detach(&mut group, WEST);
    group.run(EAST, "SET seen 1");
    group.pass(3000, 100);
    detach(&mut group, NORTH);
    group.run(EAST, "DEL seen");
    group.pass(30_000, 500);
    assert_eq!(group.run(NORTH, "INCR seen"), "2");
    group.inbox_len_max = 6;
    assert_eq!(group.merged("GET seen"), r#""1""#);
    for r in [EAST, WEST, NORTH] {
        assert!(group.conflicts(r).contains(&"overwritten east: DEL seen".into()), "region {r}");
    }
}

#[test]
pub(crate) fn a_second_rebuild_applies_each_write_once() {
    let mut group = Group::new(3);
    group.isolate(NORTH);
    detach(&mut group, WEST);
    group.run(WEST, "HINCRBY cart apples 1");
    group.run(NORTH, "HSET cart plums 1");
    group.pass(20_000, 100);
    group.heal();
    group.isolate(NORTH);
    group.inbox_len_max = 4;
    group.pass(2000, 100);
    assert_eq!(group.run(EAST, "HSET cart pears 1; HDEL cart pears; EXISTS cart"), "[1, 1, 0]");
    group.pass(15_000, 100);
    assert_eq!(group.read(EAST, "HMGET cart apples plums"), r#"["1", nil]"#);
    group.inbox_len_max = usize::MAX;
    assert_eq!(group.merged("HMGET cart apples plums"), r#"["1", "1"]"#);
}

#[test]
pub(crate) fn results_and_captures_take_effect_with_the_rebuild() {
    for is_lost in [false, true] {
        let mut group = Group::new(2);
        let session = group.run(EAST, "ONCE");
        detach(&mut group, WEST);
        let request = |n| format!("ONCE {session} {n} INCR home:n");
        (1..=300).for_each(|n| _ = group.run(EAST, &request(n)));
        group.run(EAST, "XCFGSET home:changes CAPTURE user:*");
        group.pass(20_000, 100);
        group.heal();
        group.inbox_len_max = 4;
        group.pass(2000, 100);
        group.restart(WEST);
        assert!(group.regions[WEST].state().is_rebuilding());
        if is_lost {
            group.cut(EAST, WEST);
            group.change(WEST, Change::Takeover(vec!["east".into()]));
        } else {
            group.settle();
            group.change(EAST, Change::Switch("west".into()));
        }
        group.pass(1000, 100);
        let (reply, expected) = (group.run(WEST, &request(300)), if is_lost { "1" } else { "300" });
        assert_eq!([reply, group.run(WEST, "INCRBY home:n 0")], [expected; 2]);
        assert_eq!(
            group.regions[WEST].leader.keyspace.capture_targets(b"user:1").count(),
            usize::from(!is_lost)
        );
    }
}

/// The second group stands for the same one after a rollback of east.
#[test]
pub(crate) fn a_rollback_is_recognized_after_its_changesets_are_dropped() {
    let [mut lost, mut current] = [(); 2].map(|()| Group::new(2));
    let of_east = |group: &Group| group.regions[WEST].state().positions().next().unwrap();
    let (east, common) = of_east(&lost);
    lost.pass(3000, 100);
    current.now_ms += 60_000;
    current.pass(200_000, 2000);
    for r in [EAST, WEST] {
        current.restart(r);
        let differs = |position| current.regions[r].state().has_other_history(east, position);
        assert_eq!([common, of_east(&current).1, of_east(&lost).1].map(differs), [false, false, true]);
    }
}
