//! Replays a lost-writes file while clients write: with the planner of `quorate replay`, or as
//! `redis-cli --pipe` does.

use std::io;

use quorate_keyspace::lost_writes::replay::{Connection, Decision, Options, Planner};
use quorate_keyspace::lost_writes::{Footprint, Words};
use quorate_resp::{Decoder, Limits, Value};
use quorate_sim::SimClient;

use super::{NAMES, Operator};

/// How often the transaction of one write may abort.
const ATTEMPTS_MAX: usize = 20;

/// A blocking connection. The simulation runs while it waits.
struct Link<'a> {
    operator: &'a mut Operator,
    client: SimClient,
}

impl Connection for Link<'_> {
    fn send(&mut self, commands: Vec<Words>) -> io::Result<Vec<Value>> {
        let replies = self.operator.exchange(&mut self.client, &commands);
        if replies.len() < commands.len() {
            return Err(io::Error::other(format!("the replies end after {replies:?}")));
        }
        Ok(replies)
    }
}

impl Link<'_> {
    /// Sends commands that must all succeed, also within a transaction. Returns the last reply.
    fn execute(&mut self, commands: Vec<Words>) -> io::Result<Option<Value>> {
        let mut replies = self.send(commands)?;
        if replies.iter().any(has_error) {
            return Err(io::Error::other(format!("{replies:?}")));
        }
        Ok(replies.pop())
    }

    fn replay_with_planner(&mut self, writes: &[(Footprint, Vec<Words>)]) -> io::Result<()> {
        let mut planner = Planner::new(Options::default());
        (1..).zip(writes).for_each(|(number, (footprint, _))| planner.scan(number, footprint));
        self.execute(vec![[vec![b"DEL".to_vec()], planner.state_keys()].concat()])?;
        planner.resume(self, 0)?;

        for (number, (footprint, commands)) in (1..).zip(writes) {
            let decision = self.replay_write(&mut planner, (number, footprint), commands)?;
            if let Decision::Withhold(reasons) = decision {
                self.operator.note(format!("write {number} of the file is withheld: {reasons:?}"));
                self.operator.ledger.withhold(commands);
            }
        }
        Ok(())
    }

    fn replay_write(
        &mut self,
        planner: &mut Planner,
        write: (u64, &Footprint),
        commands: &[Words],
    ) -> io::Result<Decision> {
        for _ in 0..ATTEMPTS_MAX {
            let mut plan = planner.plan(self, &[write])?;
            let mut transaction = vec![vec![b"MULTI".to_vec()]];
            transaction.extend_from_slice(&plan.before);
            transaction.extend(commands.iter().filter(|line| plan.decisions[0].sends(line)).cloned());
            transaction.extend_from_slice(&plan.after);
            transaction.push(vec![b"EXEC".to_vec()]);

            if self.execute(transaction)? != Some(Value::NullArray) {
                planner.commit(&[write], &plan);
                return Ok(plan.decisions.remove(0));
            }
        }
        Err(io::Error::other(format!("the transaction of write {} keeps aborting", write.0)))
    }
}

fn has_error(reply: &Value) -> bool {
    reply.as_error().is_some() || reply.as_array().is_some_and(|replies| replies.iter().any(has_error))
}

/// Groups the commands of a file by their annotations. The workload uses only database 0.
fn split_into_writes(lines: Vec<Words>) -> Vec<(Footprint, Vec<Words>)> {
    let mut writes = Vec::new();
    for line in lines {
        let words = Vec::from_iter(line.iter().map(Vec::as_slice));
        if let Some(footprint) = Footprint::from_annotation(&words).expect("the annotation is intact") {
            writes.push((footprint, Vec::new()));
        } else if !matches!(words[..], [b"MULTI" | b"EXEC"] | [b"SELECT", b"0"]) {
            writes.last_mut().expect("each write has an annotation").1.push(line);
        }
    }
    writes
}

impl Operator {
    /// Replays a file in the home region, which can write all keys.
    pub(super) fn replay(&mut self, file: &[u8]) -> io::Result<()> {
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(file);
        let mut lines = Vec::new();
        while let Some(line) = decoder.next().expect("the file is RESP") {
            lines.push(Words::from_iter(line.iter().map(<[u8]>::to_vec)));
        }

        let is_piped = self.rng.u8(..3) == 0;
        let tool = if is_piped { "redis-cli --pipe" } else { "quorate replay" };
        self.note(format!("{}> {tool}, {} commands", NAMES[self.home], lines.len()));
        let client = self.regions[self.home].hosts[0].sim.connect(&mut self.world, self.office);
        let mut link = Link { operator: self, client };
        if is_piped {
            link.execute(lines).map(drop)
        } else {
            link.replay_with_planner(&split_into_writes(lines))
        }
    }
}
