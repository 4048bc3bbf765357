//! Sets back the time of a state that will seed a new cluster. Never use it on a state that follows a log,
//! because the time of a log never goes back (R2).

use quorate_data::value::Value;

use crate::state::keyspace::Keyspace;

impl Keyspace {
    /// Removes what has expired by the state's time, and then sets that time to `now_ms`. The expiry times of
    /// keys and members stay. Does nothing unless the state is ahead. All transactions must be
    /// [resolved](Self::resolve_txn) first.
    pub fn reset_time(&mut self, now_ms: u64) {
        let before_ms = self.meta.time_ms;
        if before_ms <= now_ms {
            return;
        }

        // What clients have seen expire must not return.
        self.forget_regions();
        self.begin_command();
        self.expire_members();
        self.reclaim(usize::MAX);

        // The old cluster may have issued tokens that follow from its time (R195).
        self.meta.last_token = self.meta.last_token.max(before_ms * 1000);
        self.meta.time_ms = now_ms;
        self.meta.grace_ms = self.meta.grace_ms.min(now_ms);
        self.meta.sessions.reset_time(now_ms);
        self.meta.leases = Default::default();

        self.reset_queues(before_ms, now_ms);
        self.end_command();
        self.update_timers();
    }

    fn reset_queues(&mut self, from_ms: u64, to_ms: u64) {
        for db in 0..self.databases() {
            let records = self.databases[db].table.iter_from(0).map(|(_, record)| record);
            let queues = records.filter(|record| matches!(record.value, Value::Queue(_)));
            for key in Vec::from_iter(queues.map(|record| record.key.clone())) {
                let hash = self.hash(key.as_bytes());
                if let Some(Value::Queue(queue)) = self.modify(db, hash, key.as_bytes()) {
                    queue.reset_time(from_ms, to_ms);
                }
            }
        }
    }
}
