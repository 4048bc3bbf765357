use quorate_data::random::Random;

use super::{
    plan::{Plan, Weights},
    *,
};

fn of(word: &str) -> Move {
    Move::from_word(word).unwrap()
}

fn evened(division: &Division, shards: usize, weights: &Weights) -> (Division, usize) {
    Plan { shards, moves: division.evening(shards, weights), ..Plan::default() }.outcome(division)
}

#[test]
fn text_that_is_no_division_is_refused() {
    let division = Division::even(2).grown().after(&of("5-6>2"));
    assert_eq!(division.to_string(), "2 3 0:0 5:2 7:0 8192:1");
    for text in ["", "1 1", "1 1 1:0", "1 1 0:1", "1 2 9:0 0:1", "1 2 0:0 20000:1", "1 999 0:0"] {
        assert_eq!(Division::parse(text.as_bytes()), None, "{text}");
    }
    for word in ["s1=2", "ra:..=2", "p6=0", "t1>2=0", "=", "é=0"] {
        assert_eq!(Division::parse(format!("1 2 0:0 {word}").as_bytes()), None, "{word}");
    }
}

#[test]
fn rules_go_by_the_number_or_the_name_behind_a_prefix() {
    let moves =
        ["user:..100>1", "user:100..>2", "user:50..150>3", "user:60..70>hash", "städte:a..m>1", "k5..9>2"];
    let mut plan = Plan { moves: moves.map(of).into(), ..Plan::default() };
    let (division, _) = plan.outcome(&Division::even(4));
    for (keys, shard) in [
        ("user:0 user:9 user:049:cart {user:7}x städte:a städte:lz:1", Some(1)),
        ("user:150 user:99999999999999999999999 k5", Some(2)),
        ("user:50 user:70 user:149", Some(3)),
        ("user:60 user: user:x user:5:{x} use städte:m städte:B k9 k50", None),
    ] {
        keys.split(' ').for_each(|key| assert_eq!(division.ruled(key.as_bytes()), shard, "{key}"));
    }
    assert!(
        ["user:a..b>0", "user:5:0..9>0", "us1..2>0"].iter().all(|word| division.check(&of(word)).is_err())
    );
    for keys in
        ["0..9", "a..b", "u:1..b", "u:5..5", "u:a..b:c", "{u}:1..2", "u :1..2", "9-1", "16384", "", "-"]
    {
        assert!(Move::parse(keys, "0").is_err(), "{keys}");
    }
    plan.note(7, "some words".into());
    assert_eq!(Plan::parse(plan.to_string().as_bytes()), Some(plan));
}

#[test]
fn a_piece_changes_only_what_its_two_shards_have() {
    let keys: Vec<_> =
        (0..100).flat_map(|n| [format!("u:{n}"), format!("{{tag}}{n}")]).map(String::into_bytes).collect();
    let (mut division, mut draws) = (Division::even(4), 0..);
    let mut draw = |below: u64| Random::for_command(1, draws.next().unwrap(), 0) % below;
    for _ in 0..40 {
        let wanted = of(&match (draw(3), draw(80), draw(4)) {
            (0, n, to) => format!("{}-{}>{to}", n * 120, n * 120 + 5000),
            (1, n, to) => format!("u:{n}..{}>{to}", n + 30),
            (_, n, _) => format!("u:{n}..{}>hash", n + 20),
        });
        let end = division.after(&wanted);
        while let Some(leg) = division.next_leg(division.under_way().unwrap_or(&wanted)) {
            let ranked = keys.iter().filter_map(|key| Some((division.rank_in(&leg.of, key)?, key)));
            let mut here =
                ranked.filter(|(rank, key)| leg.ranks.contains(rank) && division.shard_of(key) == leg.from);
            let last = here.nth(draw(8) as usize);
            let stay = last.filter(|_| draw(4) == 0).map(|(_, key)| key[..].into());
            let next = division
                .advanced(&leg, last.map_or(leg.ranks.end, |(rank, _)| rank + 1), Vec::from_iter(stay))
                .unwrap();
            for way in keys.iter().map(|key| (division.shard_of(key), next.shard_of(key))) {
                assert!(way.0 == way.1 || way == (leg.from, leg.to), "{way:?} in {leg:?}");
            }
            division = Division::parse(next.to_string().as_bytes()).unwrap();
            assert_eq!(division, next);
        }
        assert!(keys.iter().all(|key| division.due_shard(key) == end.due_shard(key)), "{wanted}");
        division = division.after(&wanted);
    }
    assert!(!division.pins.is_empty());
}

#[test]
fn growing_and_shrinking_move_no_more_slots_than_they_must() {
    let (mut division, mut before, all) = (Division::default(), 1, usize::from(SLOTS));
    for count in [2, 3, 7, 20, 4, 5, 1] {
        while division.count() < count {
            division = division.grown();
        }
        let moved;
        (division, moved) = evened(&division, count, &Weights::each(1));
        assert!(moved.abs_diff(all * count.abs_diff(before) / count.max(before)) < 20, "{moved}");
        let sizes = Weights::each(1).by_shard(&division);
        assert!(sizes[..count].iter().all(|size| (*size as usize).abs_diff(all / count) <= 1));
        assert!((count..division.count()).all(|shard| !division.uses(shard)));
        before = count;
    }
    assert!(!evened(&division.after(&of("u:..>7")), 2, &Weights::each(1)).0.uses(7));
}

#[test]
fn hot_slots_part_and_then_stay() {
    let mut weights = Weights::each(1);
    [10, 20].into_iter().for_each(|slot| weights.add(slot, None, 1_000_000));
    let (division, _) = evened(&Division::even(2), 2, &weights);
    assert_ne!(division.owner(10), division.owner(20));
    assert_eq!(division.evening(2, &weights), []);
}

#[test]
fn samples_make_few_moves() {
    let mut weights = Weights::each(1);
    (0..SLOTS).step_by(7).for_each(|slot| weights.add(slot, None, u64::from(slot)));
    assert!(Division::even(4).evening(4, &weights).len() <= 4);
    let shares = weights.by_shard(&evened(&Division::even(4), 4, &weights).0);
    assert!(shares.iter().all(|share| (23..27).contains(&(share * 100 / weights.total()))), "{shares:?}");
}
