//! What cross-shard transactions need from the connections of this node.

use std::rc::Rc;

use quorate_keyspace::Reported;
use quorate_replica::Client;
use quorate_txn::Host;

use super::Node;
use super::call::Call;
use crate::stats::jobs;

impl Host for Node {
    fn restart_timer(&self) {
        self.stats.restart_timer();
    }

    fn tracks_keys(&self) -> bool {
        self.channels.interest().get().keys
    }

    fn report_expiry(&self, client: u64, key: &[u8]) {
        self.tracking.invalidate_expired(client, key);
    }

    fn has_subscribers(&self) -> bool {
        self.channels.has_subscribers()
    }

    fn subscribers(&self, channels: &mut dyn Iterator<Item = &[u8]>) -> Vec<[Vec<u8>; 3]> {
        self.channels.counts_for_log(channels)
    }

    fn report_jobs(&self, reported: Reported) {
        jobs::report(self, reported, true);
    }

    fn internal_client(&self) -> Rc<dyn Client> {
        Call::new(self.replica.memory(), None)
    }

    fn refresh_routes(&self) {
        if self.uses_redirects.get() || self.redirects_by_default() {
            self.update_routes();
        }
        self.update_primary_slots();
        let own = self.config.cluster_enabled().then(|| self.topology(false).own_shards());
        self.channels.own_shards.replace(own.flatten());
    }
}
