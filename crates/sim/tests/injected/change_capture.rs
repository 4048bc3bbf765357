//! Change data capture scenarios: a consumer sees every acknowledged write.

use std::collections::BTreeMap;

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimClient};

use super::lab::{Lab, SECOND};

fn ask(lab: &mut Lab, client: &mut SimClient, line: &str) -> Value {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    lab.c.call(client, &words, 5 * SECOND).expect("a majority is there")
}

/// The state that a consumer rebuilds from the change stream alone.
fn replayed(changes: &Value) -> BTreeMap<String, String> {
    let mut keys = BTreeMap::new();
    for change in changes.as_array().into_iter().flatten() {
        let pairs = change.as_array().and_then(|change| change[1].as_array()).expect("an entry");
        let fields: BTreeMap<_, _> = pairs
            .chunks(2)
            .map(|pair| (pair[0].as_str().unwrap_or(""), pair[1].as_str().unwrap_or("")))
            .collect();
        match fields.get("value") {
            Some(value) => drop(keys.insert(fields["key"].to_owned(), (*value).to_owned())),
            None => drop(keys.remove(fields["key"])),
        }
    }
    keys
}

/// Changes are written down while the leader goes, and keys with them: by commands, transactions, scripts and
/// time.
fn followed(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, follower, other] = lab.roles()[..] else { unreachable!("three nodes") };
    let mut client = lab.c.connect(follower);
    for line in [
        "XCFGSET log CAPTURE k* VALUES",
        "MSET k1 a k2 b k3 c",
        "SET k4 d PX 300",
        "MULTI",
        "APPEND k1 x",
        "DEL k2",
        "EXEC",
    ] {
        ask(&mut lab, &mut client, line);
    }
    lab.isolate(leader);
    while !lab.has_leader() {
        lab.run_for(SECOND / 100);
    }
    lab.run_for(SECOND);
    let mut client = lab.c.connect(other);
    ask(&mut lab, &mut client, "INCR k5");
    let log = ask(&mut lab, &mut client, "XRANGE log - +");
    let found = replayed(&log);
    let expected =
        BTreeMap::from([("k1", "ax"), ("k3", "c"), ("k5", "1")].map(|(k, v)| (k.into(), v.into())));
    if found == expected {
        return Vec::new();
    }
    let what = format!("who follows the changes has {found:?}; the keys are {expected:?}");
    vec![Violation { promise: Promise::NoLostAck, what }]
}

pub(crate) const SCENARIOS: &[super::Scenario] = &[(Bug::ExpiryNotCaptured, followed, 1)];
