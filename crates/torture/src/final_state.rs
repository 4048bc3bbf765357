//! Reads the final state of all keys after the clients have stopped.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use quorate_client::Client;
use quorate_resp::Value;

use crate::clients::Control;
use crate::history::{Answer, Call, Event};
use crate::keys;
use crate::verdict::FinalState;
use crate::workloads::{self, Operation};

/// The number of commands per pipeline, and of elements per LRANGE.
const BATCH_SIZE: usize = 500;

/// Reads every key that occurs in the history.
pub(crate) fn read<'a>(
    client: &mut Client,
    events: impl Iterator<Item = &'a Event> + Clone,
    control: &Control,
) -> anyhow::Result<FinalState> {
    let (mut notes, mut registers, mut counters, mut lists, mut queues) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for event in events.clone() {
        match event.call {
            Call::Note(number) => notes.insert(number),
            Call::Write { register, .. } | Call::Read { register } => registers.insert(register),
            Call::Increment { counter, .. } | Call::Count { counter, .. } => counters.insert(counter),
            Call::Append { list, .. } | Call::List { list } => lists.insert(list),
            Call::Push { queue, .. } | Call::Pop { queue } => queues.insert(queue),
            _ => false,
        };
    }
    let mut final_state = FinalState { at: control.time(), ..FinalState::default() };
    let exists = |number: &u64| vec!["EXISTS".to_owned(), keys::note(*number)];
    for (number, reply) in query_each(client, &notes, exists)? {
        if reply.as_int() == Some(1) {
            final_state.unique_writes.insert(number);
        }
    }
    let get = |number: &u64| vec!["GET".to_owned(), keys::register(*number)];
    for (register, reply) in query_each(client, &registers, get)? {
        final_state.registers.insert(register, number(&reply)?);
    }
    let get = |number: &u64| vec!["GET".to_owned(), keys::counter(*number)];
    for (counter, reply) in query_each(client, &counters, get)? {
        final_state.counters.insert(counter, number(&reply)?.unwrap_or(0));
    }
    for list in lists {
        final_state.lists.insert(list, read_list(client, &keys::list(list))?);
    }
    for queue in queues {
        final_state.queues.insert(queue, read_list(client, &keys::queue(queue))?);
    }
    final_state.workloads = read_workloads(client, &workloads::final_reads(events))?;
    // A transfer whose client has timed out may still commit between these reads. Only one that is in the
    // journal causes a repetition.
    loop {
        final_state.journal = read_list(client, keys::JOURNAL)?;
        final_state.balances.clear();
        for account in 0..keys::ACCOUNTS {
            let balance = client.expect(&["GET", &keys::account(account)])?;
            final_state
                .balances
                .push(balance.as_str().map_or(Ok(0), str::parse).context("a balance is not a number")?);
        }
        if read_list(client, keys::JOURNAL)?.len() <= final_state.journal.len() {
            return Ok(final_state);
        }
    }
}

/// Executes the final reads of the workloads, in pipelines.
fn read_workloads(client: &mut Client, reads: &[Operation]) -> anyhow::Result<Vec<(Operation, Answer)>> {
    let mut answers = Vec::with_capacity(reads.len());
    for batch in reads.chunks(BATCH_SIZE) {
        let replies = client.pipeline(batch.iter().map(|read| read.request().command()))?;
        for (read, reply) in batch.iter().zip(replies) {
            let answer = read.request().answer(&reply).filter(|answer| !matches!(answer, Answer::Refused(_)));
            answers.push((*read, answer.with_context(|| format!("reading back: {read:?} got {reply:?}"))?));
        }
    }
    Ok(answers)
}

/// Executes one command for each of the numbers, in pipelines.
fn query_each(
    client: &mut Client,
    numbers: &BTreeSet<u64>,
    command: impl Fn(&u64) -> Vec<String>,
) -> anyhow::Result<Vec<(u64, Value)>> {
    let numbers: Vec<u64> = numbers.iter().copied().collect();
    let mut answers = Vec::with_capacity(numbers.len());
    for batch in numbers.chunks(BATCH_SIZE) {
        for (number, reply) in batch.iter().zip(client.pipeline(batch.iter().map(&command))?) {
            if let Value::Error(text) = reply {
                bail!("reading back: {text}");
            }
            answers.push((*number, reply));
        }
    }
    Ok(answers)
}

/// Reads a whole list in chunks.
fn read_list(client: &mut Client, key: &str) -> anyhow::Result<Vec<u64>> {
    let mut values = Vec::new();
    loop {
        let (from, to) = (values.len().to_string(), (values.len() + BATCH_SIZE - 1).to_string());
        let reply = client.expect(&["LRANGE", key, &from, &to])?;
        let piece = reply.as_array().context("the reply to LRANGE is not an array")?;
        for value in piece {
            values.push(number(value)?.context("a list element is not a number")?);
        }
        if piece.len() < BATCH_SIZE {
            return Ok(values);
        }
    }
}

fn number(value: &Value) -> anyhow::Result<Option<u64>> {
    if value.is_null() {
        return Ok(None);
    }
    let text = value.as_str().with_context(|| format!("{value:?} is not a number"))?;
    Ok(Some(text.parse().with_context(|| format!("{text} is not a number"))?))
}
