//! All nodes of a group are lost, and `QUORATE RECOVER ACCEPT-LOSS` continues with its slots empty (R200).

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::Scenario;
use super::cross_shard::{ask, key_in, say, text};
use super::lab::{MS, SECOND};
use super::scale_out::{Scene, violation};

pub(super) const SCENARIOS: &[Scenario] = &[(Bug::LostLogForgetsSlots, a_lost_slot_is_written_again, 1)];

const LIBRARY: &[u8] =
    b"#!lua name=l\nredis.register_function('count', function(keys) return redis.call('INCR', keys[1]) end)";

/// A cluster that is about to lose the nodes of one log.
struct Loss {
    scene: Scene,
    log: usize,
    survivors: Vec<usize>,
    /// A key of the lost log, and one of the other group. Both are 3.
    gone: String,
    kept: String,
    recover: String,
}

impl Loss {
    fn new(seed: u64, log: usize) -> Self {
        let mut scene = Scene::new(seed, 6, Settings::default().with("quorum-loss-disconnect", "no"));
        let (survivors, gone, kept) = (scene.hosts[3 - log].clone(), key_in(log, "a"), key_in(3 - log, "b"));
        for (node, key) in survivors.iter().flat_map(|node| [(*node, &gone), (*node, &kept)]) {
            scene.ask(node, &format!("INCR {key}"));
        }
        let id = |n: &usize| scene.lab.c.member_id(*n).expect("a member").to_string();
        let ids = Vec::from_iter(scene.hosts[log].iter().map(id)).join(" ");
        Self { scene, log, survivors, gone, kept, recover: format!("QUORATE RECOVER ACCEPT-LOSS {ids}") }
    }

    fn lose(&mut self) {
        self.scene.hosts[self.log].iter().for_each(|n| self.scene.lab.c.power_loss(*n));
        self.scene.lab.heal();
        self.scene.lab.run_for(2 * SECOND);
    }

    fn restart(&mut self) {
        self.survivors.iter().for_each(|n| self.scene.lab.c.power_loss(*n));
        self.survivors.iter().for_each(|n| self.scene.lab.c.start(*n));
        self.scene.lab.run_for(3 * SECOND);
    }

    fn ask(&mut self, survivor: usize, command: &str) -> Value {
        let line = self.scene.lab.connect(self.survivors[survivor]);
        say(&mut self.scene.lab, line, command);
        (0..20).find_map(|_| self.scene.lab.hear(line)).expect("a reply")
    }

    /// Runs the command, and returns the slots that it has given up.
    fn recover(&mut self, survivor: usize) -> String {
        let reply = self.ask(survivor, &self.recover.clone());
        assert!(reply.as_array().is_some(), "{reply:?}{}", self.scene.lab.c.describe());
        lost_slots(&reply)
    }

    /// Every survivor writes to both logs, and they end with equal replicas and no open transaction.
    fn assert_heals(&mut self) {
        let is_whole = |c: &SimCluster| {
            let has_voters = |n: &usize| c.shards(*n).iter().all(|(view, _)| view.voters.len() == 3);
            self.survivors.iter().all(|n| has_voters(n) && c.not_ready(*n).is_none())
                && c.slots_to_move() == 0
                && c.unfinished_transactions().is_empty()
        };
        assert!(self.scene.lab.run_until(is_whole, 30 * SECOND), "{}", self.scene.lab.c.describe());
        for survivor in 0..3 {
            let reply = self.ask(survivor, &format!("MSET {{{}}} 1 {{{}}} 1", self.gone, self.kept));
            assert_eq!(reply.as_str(), Some("OK"), "{reply:?}");
        }
        assert_eq!(self.ask(0, &format!("GET {}", self.kept)).as_str(), Some("3"));
        let agree = (0..10).any(|_| {
            self.scene.lab.run_for(100 * MS);
            let [a, b, c] = [0, 1, 2].map(|survivor| self.ask(survivor, "QUORATE DIGEST"));
            a.as_array().is_some() && a == b && b == c
        });
        assert!(agree, "{}", self.scene.lab.c.describe());
    }
}

fn lost_slots(reply: &Value) -> String {
    let logs = reply.as_array().expect("a list of logs");
    logs.iter().filter_map(|log| log.as_array()?.get(7)?.as_str()).collect()
}

fn a_lost_slot_is_written_again(seed: u64) -> Vec<Violation> {
    let mut loss = Loss::new(seed, 2);
    loss.lose();
    loss.ask(0, &loss.recover.clone());
    let command = format!("INCR {}", loss.gone);
    let lab = &mut loss.scene.lab;
    let is_served = (1..).zip(&loss.survivors).all(|(count, node)| {
        let line = lab.connect(*node);
        say(lab, line, &command);
        lab.run_for(300 * MS);
        lab.values(line).first().and_then(Value::as_int) == Some(count)
    });
    violation(is_served, Promise::Heals, "a lost key cannot be incremented".to_owned())
}

#[test]
fn an_emptied_log_has_the_shared_state_and_honors_no_earlier_claim() {
    for log in [1, 2] {
        let mut loss = Loss::new(0, log);
        let (gone, line) = (loss.gone.clone(), loss.scene.lab.connect(loss.survivors[1]));
        loss.scene.lab.post_all(line, &[&[b"FUNCTION", b"LOAD", LIBRARY]]);
        assert_eq!(text(loss.scene.lab.hear(line)), "l");
        loss.ask(0, "ACL SETUSER app on nopass ~* +@all");
        loss.ask(0, "CONFIG SET hash-max-listpack-entries 1");
        let once = format!("ONCE {} 1 INCR {gone}", loss.ask(0, "ONCE").as_int().expect("a session"));
        assert_eq!(loss.ask(0, &once).as_int(), Some(4));
        let lock = format!("LOCK {{{gone}}}lock 600000");
        let token = loss.ask(0, &lock).as_int().expect("a token");
        for command in ["AUTH app any", &format!("WATCH {gone}"), "MULTI", &format!("DEL {gone}")] {
            ask(&mut loss.scene.lab, line, command);
        }
        loss.lose();
        let slots = lost_slots(&loss.ask(2, "QUORATE RECOVER"));
        assert!(slots.contains('-') && slots.ends_with("16383") == (log == 2), "{slots}");
        assert_eq!([loss.recover(0), loss.recover(1)], [slots, String::new()]);

        assert!(loss.ask(2, &once).as_error().is_some_and(|error| error.starts_with("FORGOTTEN")));
        assert!(loss.ask(2, &lock).as_int() > Some(token));
        assert_eq!(loss.ask(2, &format!("INCR {gone}")).as_int(), Some(1));
        ask(&mut loss.scene.lab, line, "EXEC");
        let count = ask(&mut loss.scene.lab, line, &format!("FCALL count 1 {gone}"));
        assert_eq!(count.as_ref().and_then(Value::as_int), Some(2), "{count:?}");
        loss.ask(0, &format!("HSET {{{gone}}}hash a 1 b 2"));
        loss.restart();
        loss.assert_heals();
        assert_eq!(loss.ask(1, &format!("OBJECT ENCODING {{{gone}}}hash")).as_str(), Some("hashtable"));
    }
}

#[test]
fn survivors_that_have_restarted_give_up_a_log() {
    for log in [1, 2] {
        let mut loss = Loss::new(1, log);
        loss.lose();
        loss.restart();
        assert_ne!(lost_slots(&loss.ask(1, "QUORATE RECOVER")), "");
        assert!(loss.recover(1).contains('-'));
        loss.assert_heals();
    }
}

#[test]
#[ignore = "extended"]
fn another_node_completes_an_interrupted_recovery() {
    for log in [1, 2] {
        let mut loss = Loss::new(2, log);
        loss.lose();
        let (node, lab) = (loss.survivors[0], &mut loss.scene.lab);
        let line = lab.connect(node);
        say(lab, line, &loss.recover);
        assert!(lab.run_until(|c| !c.is_non_hosting(node, log), 60 * SECOND));
        loss.restart();
        loss.recover(1);
        loss.assert_heals();
    }
}

#[test]
fn two_nodes_give_up_a_log_at_the_same_time() {
    let mut loss = Loss::new(3, 1);
    loss.lose();
    let line = loss.scene.lab.connect(loss.survivors[0]);
    say(&mut loss.scene.lab, line, &loss.recover);
    loss.ask(1, &loss.recover.clone());
    (0..20).find_map(|_| loss.scene.lab.hear(line)).expect("a reply");
    loss.recover(2);
    loss.assert_heals();
}

#[test]
fn a_group_is_lost_during_a_migration_and_a_transaction() {
    lose_during_a_migration(&[(1, 1, 0), (2, 1, 30)]);
}

#[test]
#[ignore = "extended"]
fn a_group_is_lost_at_other_moments_of_a_migration() {
    lose_during_a_migration(&[(1, 2, 10), (2, 2, 20)]);
}

fn lose_during_a_migration(cases: &[(usize, usize, u32)]) {
    for &(log, to, pause) in cases {
        let mut loss = Loss::new(4, log);
        let moving = key_in(3 - to, "m");
        loss.ask(0, &format!("SET {moving} 1"));
        for (lost, survivor) in
            loss.scene.hosts[log].iter().flat_map(|n| loss.survivors.iter().map(move |s| (*n, *s)))
        {
            loss.scene.lab.delay(lost, survivor, 10 * MS);
        }
        loss.ask(0, &format!("QUORATE SLOTS MOVE {} TO {to}", quorate_keyspace::slot(moving.as_bytes())));
        let lab = &mut loss.scene.lab;
        let of_order = Vec::from_iter(lab.c.unfinished_transactions().into_iter().map(|(id, _)| id));
        let migrates =
            |c: &SimCluster| c.unfinished_transactions().iter().any(|(id, _)| !of_order.contains(id));
        assert!(lab.run_until(migrates, 5 * SECOND), "log {log}, to {to}: {of_order:?}");
        let line = lab.connect(loss.scene.hosts[log][0]);
        say(lab, line, &format!("MSET {} 3 {} 3", loss.gone, loss.kept));
        lab.run_for(pause * MS);
        loss.lose();
        loss.recover(0);
        let count = loss.ask(1, &format!("INCR {moving}")).as_int().expect("the slot has an owner");
        loss.assert_heals();
        assert_eq!(loss.ask(2, &format!("INCR {moving}")).as_int(), Some(count + 1));
        assert_eq!(loss.ask(2, "DBSIZE").as_int(), Some(4));
    }
}
