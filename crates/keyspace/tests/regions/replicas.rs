//! A Redis replica of an active-active region gets the changes of the other regions.

use quorate_keyspace::psync::Merge;
use quorate_keyspace::{Keyspace, Random, Reply};
use quorate_resp::Protocol;

use super::group::Group;
use super::random::seeds;
use super::{EAST, WEST};
use crate::redis_replica;
use crate::replica::describe;

/// Two regions, and a Redis replica of west.
struct Mirrored {
    group: Group,
    merge: Merge,
    replica: Keyspace,
}

/// The pending entries of each consumer in the group `g` of `home:s`, and which consumers exist.
fn deliveries(keyspace: &Keyspace) -> Vec<String> {
    let read = |line: &str| {
        let mut out = Vec::new();
        let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
        keyspace.read(0, &args, keyspace.time_ms(), 0, &mut Reply::new(&mut out, Protocol::Resp2));
        describe(&out)
    };
    let consumers = read("XINFO CONSUMERS home:s g");
    let names = ["a", "b", "c"].map(|name| consumers.contains(&format!("\"{name}\"")));
    vec![read("XPENDING home:s g"), format!("{names:?}")]
}

impl Mirrored {
    fn new() -> Self {
        let mut group = Group::new(2);
        group.regions[WEST].leader.keyspace.psync_source().begin_full_sync(0);
        Self { group, merge: Merge::new(1), replica: Keyspace::new(16) }
    }

    /// Lets the regions exchange, and checks that the replica equals west. Returns what it has got.
    fn sync(&mut self) -> String {
        self.group.pass(30, 10);
        let west = &mut self.group.regions[WEST].leader.keyspace;
        let lines = redis_replica::reported(&mut self.merge, std::slice::from_mut(west));
        let sent = redis_replica::text(&lines);
        redis_replica::replay(&mut self.replica, &mut 0, &lines, &|| sent.clone());

        assert_eq!(redis_replica::contents(west, 0), redis_replica::contents(&self.replica, 0), "{sent}");
        assert_eq!(deliveries(west), deliveries(&self.replica), "{sent}");
        sent
    }
}

#[test]
fn a_redis_replica_gets_an_entry_below_its_last_id() {
    for (east, west) in [
        ("XADD s MAXLEN 3 * f east", "XADD s * f west"),
        ("XADD s MAXLEN 2 * f east", "XADD s * f west"),
        ("XTRIM s MAXLEN 0; XSETID s 0-1; XADD s 3-1 f other", "PING"),
    ] {
        let mut it = Mirrored::new();
        it.group.run(EAST, "XADD s 1-1 f old; XADD s 2-1 f old; XADD s 3-1 f old");
        it.sync();

        it.group.run(EAST, east);
        it.group.run(WEST, west);
        it.sync();
    }
}

#[test]
fn a_redis_replica_gets_the_changes_of_a_consumer_group_as_commands() {
    let mut it = Mirrored::new();
    it.group.run(EAST, "XGROUP CREATE home:s g 0 MKSTREAM; XADD home:s 1-1 f v; XADD home:s 2-1 f v");
    it.group.run(EAST, "XREADGROUP GROUP g a COUNT 1 STREAMS home:s >");
    it.sync();

    for lines in [
        "XACK home:s g 1-1; XREADGROUP GROUP g a STREAMS home:s >",
        "XCLAIM home:s g b 0 2-1",
        "XGROUP DELCONSUMER home:s g a; XGROUP CREATECONSUMER home:s g c",
        "XADD home:s 3-1 f v; XREADGROUP GROUP g b STREAMS home:s >; XACK home:s g 3-1; XDEL home:s 3-1",
    ] {
        it.group.run(EAST, lines);
        let sent = it.sync();
        assert!(!sent.is_empty() && !sent.contains("RESTORE"), "{lines}: {sent}");
    }
}

#[test]
fn a_redis_replica_follows_concurrent_writes_of_every_type() {
    let writes = Vec::from_iter(
        "INCRBY n #, APPEND t #, SETRANGE t # x, BITFIELD t SET i5 # -#, RPUSH l #, LPUSH l #, LPOP l, \
         RPOP l 2, LREM l 1 #, LTRIM l 0 #, LINSERT l AFTER # x, LSET l 0 #, SADD l #, SREM l #, \
         HSET h # #, HINCRBY h # 1, HDEL h #, SADD set #, SPOP set, ZINCRBY z 1 #, ZADD z GT # m, ZPOPMIN z, \
         XADD s * f #, XADD s MAXLEN # * f v, XTRIM s MAXLEN #, XADD home:s MAXLEN 1# * f v, \
         XGROUP CREATE home:s g 0 MKSTREAM, XREADGROUP GROUP g a COUNT 1 STREAMS home:s >, \
         XREADGROUP GROUP g b COUNT # STREAMS home:s >, XAUTOCLAIM home:s g c 0 0 COUNT 1, \
         XGROUP DELCONSUMER home:s g a, XGROUP DELCONSUMER home:s g c, XGROUP SETID home:s g 0"
            .split(", "),
    );
    for seed in seeds(2) {
        let mut it = Mirrored::new();
        let mut random = Random::new(seed);
        for _ in 0..100 {
            for _ in 0..12 {
                let write = writes[random.below(writes.len() as u64) as usize];
                let region = if write.contains("home:") { EAST } else { random.below(2) as usize };
                it.group.run(region, &write.replace('#', &random.below(4).to_string()));
            }
            it.sync();
        }
    }
}

#[test]
fn a_redis_replica_gets_no_part_of_a_first_copy() {
    let mut group = Group::new(2);
    group.run(EAST, "SET k v");
    group.settle();

    let north = group.add_cluster();
    group.regions[north].leader.keyspace.psync_source().begin_full_sync(0);
    group.join(north);
    assert!(group.regions[north].leader.keyspace.psync_source().changes().is_err());
}
