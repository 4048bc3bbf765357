//! The keys of each shard in a shard table are counted exactly, whatever happens during a recount.

use std::sync::Arc;

use quorate_keyspace::{SlotMap, SlotMigration};

use crate::replica::Replica;

#[test]
pub(crate) fn counts_are_exact_although_keys_change_during_the_recount() {
    let (mut r, mut random) = (Replica::new(1), 1_u64);
    let mut draw = move |below: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    let mut compared = 0;
    for round in 0..20 {
        let rule = SlotMigration::parse(&format!("u:{round}..200"), "1").unwrap();
        let table = Arc::new(SlotMap::even(2 + round % 5).after(&rule));
        for _ in 0..200 {
            let line = match draw(300) {
                0 => "FLUSHDB".to_owned(),
                1..4 => "SWAPDB 0 1".to_owned(),
                4..20 => format!("MOVE u:{} {}", draw(400), draw(2)),
                20..40 => format!("RENAME u:{} u:{}", draw(400), draw(400)),
                40..100 => format!("DEL u:{}", draw(400)),
                _ => format!("SET u:{} x", draw(400)),
            };
            r.run(draw(2) as usize, &line);
            let Some(counted) = r.keyspace.keys_by_shard(&table, 3) else { continue };
            let mut expected = vec![0; table.count()];
            (0..2).for_each(|db| r.keyspace.for_each_key(db, &mut |key| expected[table.shard_of(key)] += 1));
            assert_eq!(counted, expected, "round {round}, after {line}");
            compared += 1;
        }
    }
    assert!((1000..3900).contains(&compared), "{compared} of 4000 steps followed a complete recount");
}
