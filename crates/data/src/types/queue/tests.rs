use super::*;

fn now(ms: u64) -> QueueTime {
    QueueTime { ms, grace_ms: 0 }
}

fn job(name: &str, text: &str, due_ms: u64) -> Job {
    Job::new(name.as_bytes(), Task { text: text.as_bytes().into(), ..Task::default() }, due_ms)
}

fn take(queue: &mut Queue, ms: u64, count: usize) -> Vec<(u64, String, u32)> {
    let mut token = ms * 1000;
    let claimed = queue.claim(None, now(ms), 100, count, None, || {
        token += 1;
        token
    });
    let summary = |super::Claim { job, .. }| {
        let State::Claimed { token, .. } = job.state else { unreachable!("the job was just claimed") };
        (token, String::from_utf8(job.id()).unwrap(), job.tries)
    };
    claimed.into_iter().map(summary).collect()
}

fn ids(claimed: Vec<(u64, String, u32)>) -> Vec<String> {
    claimed.into_iter().map(|(_, id, _)| id).collect()
}

#[test]
fn jobs_are_claimed_in_order_and_redelivered() {
    let mut queue = Queue::default();
    for (name, due, head_start) in [("a", 10, 0), ("b", 12, 0), ("urgent", 14, 5), ("later", 50, 0)] {
        let head_start_ms = head_start;
        assert!(queue.push(Job { head_start_ms, ..job(name, "x", due) }, false).is_some());
    }
    assert_eq!(queue.counts(now(20)), [3, 1, 0, 0, 0]);
    let first = take(&mut queue, 20, 2);
    assert_eq!(ids(first.clone()), ["urgent", "a"]);
    assert!(queue.acknowledge(first[0].0, 20) && !queue.acknowledge(first[0].0, 20));
    assert_eq!(ids(take(&mut queue, 20, 5)), ["b"]);
    assert_eq!((queue.next_event(now(20)), queue.available(None, now(20))), (Some(50), 0));
    // The visibility timeout has expired, but the claim stays valid until another worker claims the job.
    assert!(queue.is_valid_token(first[1].0) && queue.available(None, now(120)) == 3);
    assert_eq!(ids(take(&mut queue, 120, 1)), ["later"]);
    let again = take(&mut queue, 120, 5);
    assert_eq!((again.len(), again[0].2), (1, 2), "a batch has at most one redelivered job");
    assert!(!queue.acknowledge(first[1].0, 120), "the token is stale");
}

#[test]
fn a_failing_job_backs_off_and_becomes_a_dead_letter() {
    let mut queue = Queue::new(Settings { tries: 2, backoff_ms: 10, ..Settings::default() }, 0);
    queue.push(job("", "x", 0), false);
    let (token, id, _) = take(&mut queue, 0, 1)[0].clone();
    assert_eq!(id, "1");
    assert!(queue.release_claim(token, ReleaseMode::Silent, 0, None, b""));
    let (token, _, tries) = take(&mut queue, 0, 1)[0].clone();
    assert_eq!(tries, 1);
    assert!(queue.release_claim(token, ReleaseMode::Failed, 0, None, b"no"));
    assert_eq!((take(&mut queue, 9, 1), queue.next_event(now(9))), (Vec::new(), Some(10)));
    let (token, _, tries) = take(&mut queue, 10, 1)[0].clone();
    assert_eq!(tries, 2);
    assert!(queue.release_claim(token, ReleaseMode::Failed, 10, None, b"never"));
    assert_eq!((queue.counts(now(99)), &*queue.job(1).unwrap().reason), ([0, 0, 0, 1, 0], &b"never"[..]));
    assert!(queue.retry(1, 20) && !queue.retry(1, 20));
    // The visibility timeout expires twice.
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
    // The worker may have read its input already, so a second job is added. It waits for the first.
    assert_eq!((push(&mut queue, "4", false), push(&mut queue, "5", false)), (Some(2), None));
    assert!(take(&mut queue, 1, 9).is_empty());
    assert!(queue.acknowledge(token, 2));
    assert_eq!(take(&mut queue, 2, 9).len(), 1);
    queue.settings.max_len = 1;
    assert!(queue.is_full_for(&job("", "x", 0)) && queue.is_full_for(&job("sync", "x", 0)));
}

#[test]
fn claims_survive_the_grace_period_after_an_outage() {
    let mut queue = Queue::default();
    queue.push(job("", "x", 0), false);
    let (token, ..) = take(&mut queue, 0, 1)[0].clone();
    let grace = |ms| QueueTime { ms, grace_ms: 1500 };
    assert_eq!((queue.available(None, grace(1000)), queue.next_event(grace(1000))), (0, Some(1500)));
    assert!(queue.claim(None, grace(1499), 100, 1, None, || 7).is_empty() && queue.is_valid_token(token));
    assert_eq!(queue.claim(None, grace(1500), 100, 1, None, || 7).len(), 1);
    assert!(!queue.is_valid_token(token));
}

#[test]
fn claims_respect_the_group_limit() {
    let mut queue = Queue::default();
    queue.set_settings(Settings { group_limit: 1, limit: 3, ..Settings::default() });
    for (n, group) in ["a", "a", "b", "", "", ""].iter().enumerate() {
        let mut job = job(&n.to_string(), "x", n as u64);
        job.task.group = group.as_bytes().into();
        queue.push(job, false);
    }
    assert_eq!(ids(take(&mut queue, 10, 9)), ["0", "2", "3"], "the queue-wide limit is 3");
    assert_eq!((queue.available(None, now(10)), queue.available(Some(b"a"), now(10))), (0, 0));
    let a = queue.claim(Some(b"a"), now(110), 100, 9, None, || 7);
    assert_eq!(
        a.iter().map(|claim| claim.job.id()).collect::<Vec<_>>(),
        [b"0"],
        "the visibility timeout has expired"
    );
    assert!(queue.acknowledge(7, 110));
    assert_eq!(queue.available(Some(b"a"), now(110)), 1);
    queue.set_settings(Settings { is_paused: true, ..queue.settings() });
    assert_eq!((queue.available(None, now(110)), take(&mut queue, 110, 1).len()), (0, 0));
}

#[test]
fn a_schedule_is_one_job() {
    let mut queue = Queue::default();
    let every = |ms: &str| Job { schedule: ms.as_bytes().into(), ..job("sync", "x", 100) };
    assert!(queue.push(every("100"), false).is_some() && queue.push(every("100"), false).is_none());
    assert_eq!(queue.push(every("100"), true).map(|job| job.due_ms), Some(100));
    let (token, ..) = take(&mut queue, 350, 1)[0].clone();
    assert!(queue.push(every("100"), false).is_none(), "a running recurring job is still a duplicate");
    assert!(queue.acknowledge(token, 360));
    assert_eq!((queue.len(), queue.next_event(now(360))), (1, Some(400)));
    let (token, ..) = take(&mut queue, 400, 1)[0].clone();
    queue.release_claim(token, ReleaseMode::Fatal, 401, None, b"no");
    assert_eq!(
        (queue.len(), queue.next_event(now(401))),
        (1, Some(500)),
        "a recurring job survives a fatal failure"
    );
    assert!(queue.cancel(1, 401) && queue.is_empty());
}

fn saga(steps: &[(&str, Option<&str>)]) -> Job {
    let task = |text: &str| Task { caller: text.starts_with('!').then_some(1), ..job("", text, 0).task };
    let steps: Vec<Step> = steps
        .iter()
        .map(|(text, compensation)| Step {
            task: task(text),
            within_ms: 1000,
            compensation: compensation.map(task),
        })
        .collect();
    let first = Job::new(b"o7", steps[0].task.clone(), 0);
    Job { within_ms: 1000, saga: Some(Box::new(Saga { steps, ..Saga::default() })), ..first }
}

#[test]
fn a_saga_completes_or_is_compensated() {
    let steps = [("!freeze", Some("!thaw")), ("cook", Some("bin")), ("!charge", None)];
    let mut queue = Queue::default();
    queue.push(saga(&steps), false);
    let call = |queue: &mut Queue, ms: u64, called: CallResult| {
        let job = queue.due_call(now(ms)).expect("a call is due").clone();
        queue.record_call_result(job.number, ms, called);
        String::from_utf8(job.task.text.to_vec()).unwrap()
    };
    assert_eq!(call(&mut queue, 0, CallResult::Done), "!freeze");
    let (token, id, _) = take(&mut queue, 0, 9)[0].clone();
    assert_eq!((id.as_str(), queue.due_call(now(0))), ("o7/2", None));
    assert!(queue.acknowledge(token, 5));
    // The last step fails, so the earlier steps are compensated.
    assert_eq!(call(&mut queue, 5, CallResult::Failed(b"no".to_vec())), "!charge");
    let (token, id, _) = take(&mut queue, 5, 9)[0].clone();
    assert_eq!(id, "o7/2/undo");
    queue.release_claim(token, ReleaseMode::Fatal, 6, Some(0), b"");
    let (token, ..) = take(&mut queue, 6, 9)[0].clone();
    assert!(queue.acknowledge(token, 7));
    assert_eq!(call(&mut queue, 7, CallResult::RetryLater), "!thaw");
    assert_eq!(call(&mut queue, 1007, CallResult::Failed(Vec::new())), "!thaw");
    assert_eq!(call(&mut queue, 3007, CallResult::Done), "!thaw");
    let how = |queue: &Queue| queue.job(1).map(|job| job.state);
    assert_eq!(how(&queue), Some(State::Ended { since_ms: 3007, how: JobOutcome::Compensated }));
    assert!(queue.is_empty() && queue.has_saga(b"o7") && !queue.cancel(1, 3007));
}

#[test]
fn a_compensation_waits_for_the_visibility_timeout() {
    let mut queue = Queue::default();
    queue.push(saga(&[("cook", Some("bin"))]), false);
    queue.claim(None, now(900), 500, 1, None, || 7);
    assert_eq!(queue.next_timer(now(900)), Some(1000));
    queue.advance_to(now(1000));
    assert!(!queue.is_valid_token(7) && take(&mut queue, 1399, 1).is_empty());
    assert_eq!(ids(take(&mut queue, 1400, 1)), ["o7/1/undo"]);
}

#[test]
fn many_may_be_due_at_once() {
    let mut queue = Queue::default();
    queue.set_settings(Settings { group_limit: 1, ..Settings::default() });
    for n in 0..2500 {
        let mut job = job("", "x", 5);
        job.task.group = if n < 2400 { b"a"[..].into() } else { Box::default() };
        queue.push(job, false);
    }
    assert_eq!(take(&mut queue, 5, 1).len(), 1);
    assert_eq!(queue.available(None, now(5)), 1500, "some due jobs are not yet in the ready index");
    assert_eq!(take(&mut queue, 5, 2500).len(), 100, "jobs behind a group at its limit are found");
    assert_eq!(queue.available(None, now(5)), 0);
}

#[test]
fn a_reserved_name_becomes_a_delay_in_a_copy() {
    let mut queue = Queue::default();
    queue.set_level(crate::level::behaviour(crate::level::NEWEST));
    queue.push(Job { within_ms: 10, ..job("report", "first", 0) }, false);
    take(&mut queue, 0, 1);
    queue.push(job("report", "second", 0), false);
    queue.advance_to(now(10));
    assert_eq!((queue.next_event(now(10)), queue.next_timer(now(10))), (None, Some(100)));
    let copy = queue.without_reservations();
    assert_eq!((copy.next_event(now(10)), copy.next_timer(now(10))), (Some(100), None));
}

#[test]
fn a_late_job_is_not_claimed_in_a_backlog_or_in_the_grace_period() {
    for (late_jobs, grace_ms, empty_claims) in [(2500, 0, 0), (5, 1000, 0), (10_001, 1000, 1)] {
        let mut queue = Queue::default();
        queue.set_level(crate::level::behaviour(crate::level::NEWEST));
        for _ in 0..late_jobs {
            queue.push(Job { within_ms: 10, ..job("", "late", 1) }, false);
        }
        queue.push(Job { within_ms: 100, ..job("fresh", "x", 2) }, false);

        let time = QueueTime { ms: 50, grace_ms };
        for _ in 0..empty_claims {
            assert!(queue.claim(None, time, 500, 1, None, || 7).is_empty());
            assert!(queue.has_late_backlog(None, time));
        }
        let claims = queue.claim(None, time, 500, 1, None, || 7);
        assert_eq!(claims[0].job.id(), b"fresh");
        assert_eq!(queue.len(), 1);

        assert!(!queue.is_late_claim(7, 101) && queue.is_late_claim(7, 102));
    }
}
