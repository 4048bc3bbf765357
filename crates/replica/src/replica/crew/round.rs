//! A meeting: round after round, one entry of each shard, side by side.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_env::Instant;
use tokio::sync::oneshot;

use crate::machine::Committed;
use crate::replica::Replica;
use crate::replica::apply::Sequel;

use super::loan::{Job, Loan};
use super::record::Manners;
use super::{Crew, Lending, Rest, Seat};

/// A shard at the meeting.
struct Member {
    replica: Replica,
    entries: VecDeque<Committed>,
    /// What its last entry has asked for.
    pause: io::Result<Duration>,
    done: oneshot::Sender<Rest>,
}

impl Member {
    fn shard(&self) -> u32 {
        self.replica.consensus().shard().0
    }

    fn next(&self) -> Option<&Committed> {
        self.entries.front().filter(|_| matches!(self.pause, Ok(Duration::ZERO)))
    }

    fn manners(&self) -> Option<Manners> {
        self.replica.shared.inner.borrow().manners_of(self.next()?)
    }

    fn conclude(&mut self, sequel: io::Result<Sequel>) {
        self.pause = sequel.and_then(|sequel| self.replica.shared.inner.borrow_mut().conclude(sequel));
    }

    /// Applies its next entry while all keyspaces are here.
    fn step(&mut self) {
        let entry = self.entries.pop_front().expect("it has a next one");
        let sequel = self.replica.shared.inner.borrow_mut().apply(entry, None);
        self.conclude(sequel);
    }
}

/// Applies the entries of all that have come. On the stage.
pub(super) fn meet(crew: &Crew, seats: Vec<Seat>) {
    let member = |Seat { shared, entries, done }| {
        Some(Member {
            replica: Replica { shared: shared.upgrade()? },
            entries,
            pause: Ok(Duration::ZERO),
            done,
        })
    };
    let mut members: Vec<Member> = seats.into_iter().filter_map(member).collect();
    // The same shards to the same cores, whose caches know them.
    members.sort_by_key(Member::shard);
    let fewest = if crew.lending == Lending::WhenItPays { 2 } else { 1 };
    loop {
        let mut busy: Vec<_> = members.iter_mut().filter(|member| member.next().is_some()).collect();
        if busy.len() < fewest {
            break;
        }
        let manners: Vec<_> = busy.iter().map_while(|member| member.manners()).collect();
        match busy.get_mut(manners.len()) {
            Some(bound) => {
                // Nobody gains by waiting for such entries.
                crew.scales.borrow_mut().weigh(bound.shard(), Duration::ZERO);
                bound.step();
            }
            None => round(crew, &mut busy, manners),
        }
    }
    for Member { replica, entries, pause, done } in members {
        let rest = match pause {
            Ok(Duration::ZERO) => crew.apply_alone(&replica, entries),
            pause => (entries, pause),
        };
        let _gone = done.send(rest);
    }
}

/// Applies the next entry of each.
fn round(crew: &Crew, members: &mut [&mut Member], manners: Vec<Manners>) {
    let replicas: Vec<_> = members.iter().map(|member| member.replica.clone()).collect();
    // Borrowed throughout: nothing can take the empty keyspace that stands in for a lent one for the real one.
    let mut inners: Vec<_> = replicas.iter().map(|replica| replica.shared.inner.borrow_mut()).collect();
    let (jobs, mut loans): (VecDeque<Job>, Vec<Loan>) = (inners.iter_mut().zip(&*members).zip(manners))
        .map(|((inner, member), manners)| inner.lend(&member.entries[0], manners, crew.lending))
        .unzip();
    // Other cores take jobs from the front, this one from the back: it never waits for a core that has not begun.
    let jobs = Arc::new(Jobs(Mutex::new(jobs)));
    let theirs = jobs.clone();
    let task =
        move |note| std::iter::from_fn(|| theirs.take(VecDeque::pop_front)).for_each(|job| job.run(note));
    let pays = crew.lending == Lending::WhenItPays;
    let mut own = if pays { jobs.take(VecDeque::pop_back) } else { None };
    let takes_part = !crew.cores.start(Arc::new(task), loans.len() - usize::from(pays)) || pays;
    let mut sequels = Vec::with_capacity(members.len());
    while takes_part && let Some(job) = own.take().or_else(|| jobs.take(VecDeque::pop_back)) {
        loans.pop();
        let (at, begun) = (loans.len(), Instant::now());
        inners[at].keyspace = job.give_back();
        let entry = members[at].entries.pop_front().expect("it was lent");
        sequels.push((at, inners[at].apply(entry, None), begun.elapsed()));
    }
    // In the order in which they were taken: a core whose recording is full waits for this.
    for (at, mut loan) in loans.into_iter().enumerate() {
        let entry = members[at].entries.pop_front().expect("it was lent");
        sequels.push((at, inners[at].apply(entry, Some(&mut loan)), loan.took()));
    }
    drop(inners);
    for (at, sequel, took) in sequels {
        crew.scales.borrow_mut().weigh(members[at].shard(), took);
        members[at].conclude(sequel);
    }
}

/// Jobs that nobody has begun.
struct Jobs(Mutex<VecDeque<Job>>);

impl Jobs {
    fn take(&self, end: fn(&mut VecDeque<Job>) -> Option<Job>) -> Option<Job> {
        end(&mut self.0.lock().expect("nothing panics with this lock"))
    }
}
