//! Cross-shard transactions under all kinds of failure.

use crate::shards::world::World;

#[test]
fn transactions_are_atomic_apply_once_and_report_their_true_outcome() {
    let (mut happened, mut stopped) = (0, 0);
    for seed in 0..8 {
        let mut world = World::new(seed);
        assert_eq!(world.run(1500), Vec::<String>::new(), "seed {seed}");
        happened += world.reported().get(&true).unwrap_or(&0);
        stopped += world.stopped;
    }
    assert!(happened > 100 && stopped > 100, "{happened} transactions, {stopped} stopped");
}
