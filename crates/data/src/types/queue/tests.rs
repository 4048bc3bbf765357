use super::*;

fn now(ms: u64) -> Now {
    Now { ms, grace_ms: 0 }
}

fn job(name: &str, text: &str, due_ms: u64) -> Job {
    Job::new(name.as_bytes(), Task { text: text.as_bytes().into(), ..Task::default() }, due_ms)
}

fn take(queue: &mut Queue, ms: u64, count: usize) -> Vec<(u64, String, u32)> {
    let mut token = ms * 1000;
    let taken = queue.take(None, now(ms), 100, count, || {
        token += 1;
        token
    });
    let told = |job: Job| {
        let State::Taken { token, .. } = job.state else { unreachable!("it was taken") };
        (token, String::from_utf8(job.id()).unwrap(), job.tries)
    };
    taken.into_iter().map(told).collect()
}

fn ids(taken: Vec<(u64, String, u32)>) -> Vec<String> {
    taken.into_iter().map(|(_, id, _)| id).collect()
}

#[test]
fn jobs_come_in_turn_and_come_back() {
    let mut queue = Queue::default();
    for (name, due, head_start) in [("a", 10, 0), ("b", 12, 0), ("urgent", 14, 5), ("later", 50, 0)] {
        let head_start_ms = head_start;
        assert!(queue.push(Job { head_start_ms, ..job(name, "x", due) }, false).is_some());
    }
    assert_eq!(queue.counts(now(20)), [3, 1, 0, 0, 0]);
    let first = take(&mut queue, 20, 2);
    assert_eq!(ids(first.clone()), ["urgent", "a"]);
    assert!(queue.finish(first[0].0, 20) && !queue.finish(first[0].0, 20));
    assert_eq!(ids(take(&mut queue, 20, 5)), ["b"]);
    assert_eq!((queue.next_event(now(20)), queue.available(None, now(20))), (Some(50), 0));
    // Late, and yet its holder's until somebody takes it.
    assert!(queue.holds(first[1].0) && queue.available(None, now(120)) == 3);
    assert_eq!(ids(take(&mut queue, 120, 1)), ["later"]);
    let again = take(&mut queue, 120, 5);
    assert_eq!((again.len(), again[0].2), (1, 2), "one that was taken before, at most");
    assert!(!queue.finish(first[1].0, 120), "another one's now");
}

#[test]
fn what_fails_rests_longer_each_time_and_is_given_up() {
    let mut queue = Queue::new(Settings { tries: 2, backoff_ms: 10, ..Settings::default() }, 0);
    queue.push(job("", "x", 0), false);
    let (token, id, _) = take(&mut queue, 0, 1)[0].clone();
    assert_eq!(id, "1");
    assert!(queue.give_back(token, Return::Untouched, 0, None, b""));
    let (token, _, tries) = take(&mut queue, 0, 1)[0].clone();
    assert_eq!(tries, 1);
    assert!(queue.give_back(token, Return::Failed, 0, None, b"no"));
    assert_eq!((take(&mut queue, 9, 1), queue.next_event(now(9))), (Vec::new(), Some(10)));
    let (token, _, tries) = take(&mut queue, 10, 1)[0].clone();
    assert_eq!(tries, 2);
    assert!(queue.give_back(token, Return::Failed, 10, None, b"never"));
    assert_eq!((queue.counts(now(99)), &*queue.job(1).unwrap().reason), ([0, 0, 0, 1, 0], &b"never"[..]));
    assert!(queue.retry(1, 20) && !queue.retry(1, 20));
    // It is not heard of again, twice.
    assert_eq!(take(&mut queue, 20, 1).len() + take(&mut queue, 120, 1).len(), 2);
    assert!(take(&mut queue, 220, 1).is_empty() && queue.available(None, now(220)) == 0);
    assert_eq!(queue.counts(now(220)), [0, 0, 0, 1, 0]);
    assert!(queue.cancel(1, 220) && queue.is_empty());
}

#[test]
fn a_name_waits_once_and_runs_once_at_a_time() {
    let mut queue = Queue::default();
    let push = |queue: &mut Queue, text: &str, replace| {
        queue.push(job("sync", text, 0), replace).map(|job| job.number)
    };
    assert_eq!((push(&mut queue, "1", false), push(&mut queue, "2", false)), (Some(1), None));
    assert_eq!(push(&mut queue, "3", true), Some(1));
    let (token, ..) = take(&mut queue, 0, 9)[0].clone();
    assert_eq!(&*queue.job(1).unwrap().task.text, b"3");
    // It may have read already: another one is needed, which waits for it.
    assert_eq!((push(&mut queue, "4", false), push(&mut queue, "5", false)), (Some(2), None));
    assert!(take(&mut queue, 1, 9).is_empty());
    assert!(queue.finish(token, 2));
    assert_eq!(take(&mut queue, 2, 9).len(), 1);
    queue.settings.most = 1;
    assert!(queue.is_full_for(&job("", "x", 0)) && queue.is_full_for(&job("sync", "x", 0)));
}

#[test]
fn after_an_outage_jobs_stay_with_their_holders_for_a_while() {
    let mut queue = Queue::default();
    queue.push(job("", "x", 0), false);
    let (token, ..) = take(&mut queue, 0, 1)[0].clone();
    let grace = |ms| Now { ms, grace_ms: 1500 };
    assert_eq!((queue.available(None, grace(1000)), queue.next_event(grace(1000))), (0, Some(1500)));
    assert!(queue.take(None, grace(1499), 100, 1, || 7).is_empty() && queue.holds(token));
    assert_eq!(queue.take(None, grace(1500), 100, 1, || 7).len(), 1);
    assert!(!queue.holds(token));
}

#[test]
fn a_group_has_as_many_taken_as_it_may() {
    let mut queue = Queue::default();
    queue.set(Settings { group_limit: 1, limit: 3, ..Settings::default() });
    for (n, group) in ["a", "a", "b", "", "", ""].iter().enumerate() {
        let mut job = job(&n.to_string(), "x", n as u64);
        job.task.group = group.as_bytes().into();
        queue.push(job, false);
    }
    assert_eq!(ids(take(&mut queue, 10, 9)), ["0", "2", "3"], "and all together three");
    assert_eq!((queue.available(None, now(10)), queue.available(Some(b"a"), now(10))), (0, 0));
    let a = queue.take(Some(b"a"), now(110), 100, 9, || 7);
    assert_eq!(a.iter().map(Job::id).collect::<Vec<_>>(), [b"0"], "its time was over");
    assert!(queue.finish(7, 110));
    assert_eq!(queue.available(Some(b"a"), now(110)), 1);
    queue.set(Settings { is_paused: true, ..queue.settings() });
    assert_eq!((queue.available(None, now(110)), take(&mut queue, 110, 1).len()), (0, 0));
}

#[test]
fn a_schedule_is_one_job() {
    let mut queue = Queue::default();
    let every = |ms: &str| Job { schedule: ms.as_bytes().into(), ..job("sync", "x", 100) };
    assert!(queue.push(every("100"), false).is_some() && queue.push(every("100"), false).is_none());
    assert_eq!(queue.push(every("100"), true).map(|job| job.due_ms), Some(100));
    let (token, ..) = take(&mut queue, 350, 1)[0].clone();
    assert!(queue.push(every("100"), false).is_none(), "also while it runs");
    assert!(queue.finish(token, 360));
    assert_eq!((queue.len(), queue.next_event(now(360))), (1, Some(400)));
    let (token, ..) = take(&mut queue, 400, 1)[0].clone();
    queue.give_back(token, Return::Hopeless, 401, None, b"no");
    assert_eq!((queue.len(), queue.next_event(now(401))), (1, Some(500)), "it does not end");
    assert!(queue.cancel(1, 401) && queue.is_empty());
}

fn saga(steps: &[(&str, Option<&str>)]) -> Job {
    let task = |text: &str| Task { caller: text.starts_with('!').then_some(1), ..job("", text, 0).task };
    let steps: Vec<Step> = steps
        .iter()
        .map(|(text, undo)| Step { task: task(text), within_ms: 1000, undo: undo.map(task) })
        .collect();
    let first = Job::new(b"o7", steps[0].task.clone(), 0);
    Job { within_ms: 1000, saga: Some(Box::new(Saga { steps, ..Saga::default() })), ..first }
}

#[test]
fn a_saga_is_done_or_undone() {
    let steps = [("!freeze", Some("!thaw")), ("cook", Some("bin")), ("!charge", None)];
    let mut queue = Queue::default();
    queue.push(saga(&steps), false);
    let call = |queue: &mut Queue, ms: u64, called: Called| {
        let job = queue.due_call(now(ms)).expect("there is something").clone();
        queue.called(job.number, ms, called);
        String::from_utf8(job.task.text.to_vec()).unwrap()
    };
    assert_eq!(call(&mut queue, 0, Called::Done), "!freeze");
    let (token, id, _) = take(&mut queue, 0, 9)[0].clone();
    assert_eq!((id.as_str(), queue.due_call(now(0))), ("o7/2", None));
    assert!(queue.finish(token, 5));
    // The last step is refused: what was done before is undone.
    assert_eq!(call(&mut queue, 5, Called::Refused(b"no".to_vec())), "!charge");
    let (token, id, _) = take(&mut queue, 5, 9)[0].clone();
    assert_eq!(id, "o7/2/undo");
    queue.give_back(token, Return::Hopeless, 6, Some(0), b"");
    let (token, ..) = take(&mut queue, 6, 9)[0].clone();
    assert!(queue.finish(token, 7));
    assert_eq!(call(&mut queue, 7, Called::NotNow), "!thaw");
    assert_eq!(call(&mut queue, 1007, Called::Refused(Vec::new())), "!thaw");
    assert_eq!(call(&mut queue, 3007, Called::Done), "!thaw");
    let how = |queue: &Queue| queue.job(1).map(|job| job.state);
    assert_eq!(how(&queue), Some(State::Ended { since_ms: 3007, how: End::Undone }));
    assert!(queue.is_empty() && queue.knows_saga(b"o7") && !queue.cancel(1, 3007));
}

#[test]
fn what_may_still_be_at_work_is_undone_later() {
    let mut queue = Queue::default();
    queue.push(saga(&[("cook", Some("bin"))]), false);
    queue.take(None, now(900), 500, 1, || 7);
    assert_eq!(queue.alarm(now(900)), Some(1000));
    queue.bring_up_to_date(now(1000));
    assert!(!queue.holds(7) && take(&mut queue, 1399, 1).is_empty());
    assert_eq!(ids(take(&mut queue, 1400, 1)), ["o7/1/undo"]);
}

#[test]
fn many_may_be_due_at_once() {
    let mut queue = Queue::default();
    queue.set(Settings { group_limit: 1, ..Settings::default() });
    for n in 0..2500 {
        let mut job = job("", "x", 5);
        job.task.group = if n < 2400 { b"a"[..].into() } else { Box::default() };
        queue.push(job, false);
    }
    assert_eq!(take(&mut queue, 5, 1).len(), 1);
    assert_eq!(queue.available(None, now(5)), 1500, "some were not looked at yet");
    assert_eq!(take(&mut queue, 5, 2500).len(), 100, "behind a group that has enough");
    assert_eq!(queue.available(None, now(5)), 0);
}

#[test]
fn a_reserved_name_becomes_a_delay_in_a_copy() {
    let mut queue = Queue::default();
    queue.follow(crate::level::behaviour(crate::level::NEWEST));
    queue.push(Job { within_ms: 10, ..job("report", "first", 0) }, false);
    take(&mut queue, 0, 1);
    queue.push(job("report", "second", 0), false);
    queue.bring_up_to_date(now(10));
    assert_eq!((queue.next_event(now(10)), queue.alarm(now(10))), (None, Some(100)));
    let copy = queue.without_reservations();
    assert_eq!((copy.next_event(now(10)), copy.alarm(now(10))), (Some(100), None));
}
