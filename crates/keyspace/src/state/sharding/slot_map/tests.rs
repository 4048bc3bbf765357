use quorate_data::random::Random;

use super::plan::{RebalancePlan, Weights};
use super::*;

fn of(word: &str) -> SlotMigration {
    SlotMigration::decode(word).unwrap()
}

fn balanced(slot_map: &SlotMap, shards: usize, weights: &Weights) -> (SlotMap, usize) {
    RebalancePlan { shards, moves: slot_map.balancing_moves(shards, weights), ..RebalancePlan::default() }
        .outcome(slot_map)
}

#[test]
fn text_that_is_no_slot_map_is_refused() {
    let slot_map = SlotMap::even(2).with_new_shard().after(&of("5-6>2"));
    assert_eq!(slot_map.to_string(), "2 3 0:0 5:2 7:0 8192:1");
    for text in ["", "1 1", "1 1 1:0", "1 1 0:1", "1 2 9:0 0:1", "1 2 0:0 20000:1", "1 999 0:0"] {
        assert_eq!(SlotMap::parse(text.as_bytes()), None, "{text}");
    }
    for word in ["s1=2", "ra:..=2", "p6=0", "t1>2=0", "=", "é=0"] {
        assert_eq!(SlotMap::parse(format!("1 2 0:0 {word}").as_bytes()), None, "{word}");
    }
}

#[test]
fn rules_go_by_the_number_or_the_name_behind_a_prefix() {
    let moves =
        ["user:..100>1", "user:100..>2", "user:50..150>3", "user:60..70>hash", "städte:a..m>1", "k5..9>2"];
    let mut plan = RebalancePlan { moves: moves.map(of).into(), ..RebalancePlan::default() };
    let (slot_map, _) = plan.outcome(&SlotMap::even(4));
    for (keys, shard) in [
        ("user:0 user:9 user:049:cart {user:7}x städte:a städte:lz:1", Some(1)),
        ("user:150 user:99999999999999999999999 k5", Some(2)),
        ("user:50 user:70 user:149", Some(3)),
        ("user:60 user: user:x user:5:{x} use städte:m städte:B k9 k50", None),
    ] {
        keys.split(' ').for_each(|key| assert_eq!(slot_map.rule_shard(key.as_bytes()), shard, "{key}"));
    }
    assert!(
        ["user:a..b>0", "user:5:0..9>0", "us1..2>0"].iter().all(|word| slot_map.check(&of(word)).is_err())
    );
    for keys in
        ["0..9", "a..b", "u:1..b", "u:5..5", "u:a..b:c", "{u}:1..2", "u :1..2", "9-1", "16384", "", "-"]
    {
        assert!(SlotMigration::parse(keys, "0").is_err(), "{keys}");
    }
    plan.record(7, "some words".into());
    assert_eq!(RebalancePlan::parse(plan.to_string().as_bytes()), Some(plan));
}

#[test]
fn a_chunk_affects_only_its_two_shards() {
    let keys: Vec<_> =
        (0..100).flat_map(|n| [format!("u:{n}"), format!("{{tag}}{n}")]).map(String::into_bytes).collect();
    let (mut slot_map, mut draws) = (SlotMap::even(4), 0..);
    let mut draw = |below: u64| Random::for_command(1, draws.next().unwrap(), 0) % below;
    for _ in 0..40 {
        let wanted = of(&match (draw(3), draw(80), draw(4)) {
            (0, n, to) => format!("{}-{}>{to}", n * 120, n * 120 + 5000),
            (1, n, to) => format!("u:{n}..{}>{to}", n + 30),
            (_, n, _) => format!("u:{n}..{}>hash", n + 20),
        });
        let end = slot_map.after(&wanted);
        while let Some(leg) = slot_map.next_leg(slot_map.in_progress().unwrap_or(&wanted)) {
            let ranked = keys.iter().filter_map(|key| Some((slot_map.rank_in(&leg.of, key)?, key)));
            let mut here =
                ranked.filter(|(rank, key)| leg.ranks.contains(rank) && slot_map.shard_of(key) == leg.from);
            let last = here.nth(draw(8) as usize);
            let stay = last.filter(|_| draw(4) == 0).map(|(_, key)| key[..].into());
            let next = slot_map
                .advanced(&leg, last.map_or(leg.ranks.end, |(rank, _)| rank + 1), Vec::from_iter(stay))
                .unwrap();
            for way in keys.iter().map(|key| (slot_map.shard_of(key), next.shard_of(key))) {
                assert!(way.0 == way.1 || way == (leg.from, leg.to), "{way:?} in {leg:?}");
            }
            slot_map = SlotMap::parse(next.to_string().as_bytes()).unwrap();
            assert_eq!(slot_map, next);
        }
        assert!(keys.iter().all(|key| slot_map.unpinned_shard(key) == end.unpinned_shard(key)), "{wanted}");
        slot_map = slot_map.after(&wanted);
    }
    assert!(!slot_map.pins.is_empty());
}

#[test]
fn growing_and_shrinking_move_no_more_slots_than_they_must() {
    let (mut slot_map, mut before, all) = (SlotMap::default(), 1, usize::from(SLOTS));
    for count in [2, 3, 7, 20, 4, 5, 1] {
        while slot_map.count() < count {
            slot_map = slot_map.with_new_shard();
        }
        let moved;
        (slot_map, moved) = balanced(&slot_map, count, &Weights::uniform(1));
        assert!(moved.abs_diff(all * count.abs_diff(before) / count.max(before)) < 20, "{moved}");
        let sizes = Weights::uniform(1).by_shard(&slot_map);
        assert!(sizes[..count].iter().all(|size| (*size as usize).abs_diff(all / count) <= 1));
        assert!((count..slot_map.count()).all(|shard| !slot_map.uses(shard)));
        before = count;
    }
    assert!(!balanced(&slot_map.after(&of("u:..>7")), 2, &Weights::uniform(1)).0.uses(7));
}

#[test]
fn hot_slots_are_separated_and_then_stay() {
    let mut weights = Weights::uniform(1);
    [10, 20].into_iter().for_each(|slot| weights.add(slot, None, 1_000_000));
    let (slot_map, _) = balanced(&SlotMap::even(2), 2, &weights);
    assert_ne!(slot_map.owner(10), slot_map.owner(20));
    assert_eq!(slot_map.balancing_moves(2, &weights), []);
}

#[test]
fn samples_make_few_moves() {
    let mut weights = Weights::uniform(1);
    (0..SLOTS).step_by(7).for_each(|slot| weights.add(slot, None, u64::from(slot)));
    assert!(SlotMap::even(4).balancing_moves(4, &weights).len() <= 4);
    let shares = weights.by_shard(&balanced(&SlotMap::even(4), 4, &weights).0);
    assert!(shares.iter().all(|share| (23..27).contains(&(share * 100 / weights.total()))), "{shares:?}");
}

#[test]
fn any_slot_map_reaches_any_table() {
    let table = |words: &[&str]| {
        let plan = RebalancePlan {
            shards: 4,
            moves: words.iter().map(|word| of(word)).collect(),
            history: vec![(7, "a b".into())],
        };
        table::ShardTable::after(&SlotMap::even(4), plan)
    };
    let tables =
        [&[][..], &["0-16383>0"], &["5-9000>3", "u:1..9>1", "c:a..m>2"], &["u:a..b>0", "c:a..z>2", "7>1"]]
            .map(table);
    for (from, to) in tables.iter().flat_map(|from| tables.iter().map(move |to| (from, to))) {
        assert_eq!(table::ShardTable::parse(to.to_string().as_bytes()).as_ref(), Some(to));
        let end = from.slot_map.moves_to(&to.slot_map).iter().fold(from.slot_map.clone(), |map, of| {
            map.check(of).unwrap();
            map.after(of)
        });
        assert_eq!((end.slots(), end.rules()), (to.slot_map.slots(), to.slot_map.rules()));
        assert_eq!(end.moves_to(&to.slot_map), []);
    }
}

#[test]
fn groups_get_equal_shares_and_a_new_group_takes_only_its_own() {
    for shards in [1, 2, 7, 12, 128] {
        let table = SlotMap::even(shards);
        let logs = |groups| {
            let map = table.in_groups(shards, groups);
            table.ranges().map(|(slots, _)| map.owner(slots.start)).collect::<Vec<_>>()
        };
        for groups in 1..=shards.min(20) {
            let (before, now) = (logs((groups - 1).max(1)), logs(groups));
            for log in 1..=groups {
                let count = now.iter().filter(|of| **of == log).count();
                assert!((shards / groups..=shards.div_ceil(groups)).contains(&count), "{now:?}");
            }
            assert!(before.iter().zip(&now).all(|(before, now)| before == now || *now == groups));
        }
    }
}
