"""Aedes, an MQTT broker in JavaScript, keeps retained messages, subscriptions, and the queues of offline clients."""

import json
import socket
import uuid
from pathlib import Path

import pytest
from real_application import DEBIAN, RealApplication
from support.cluster import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

AEDES = Path(__file__).parent / "node_modules/.bin/aedes"
PUBLISH, SUBSCRIBE = DEBIAN / "usr/bin/mosquitto_pub", DEBIAN / "usr/bin/mosquitto_sub"
ORDERS_PER_BATCH = 10
SENSORS_PER_BATCH = 4
# Reading a queue empties it, so each report needs its own offline client.
REPORTS = 3


class Aedes(RealApplication):
    programs = (AEDES, PUBLISH, SUBSCRIBE)

    def __init__(self, folder):
        super().__init__(folder)
        self.batches = 0
        self.offline_clients = [f"warehouse{number}" for number in range(REPORTS)]

    def start(self, database_port):
        self.port = next(free_ports())
        persistence = {"name": "redis", "options": {"host": "127.0.0.1", "port": database_port}}
        # The key of a message has the broker's ID and a counter that restarts. With the same ID, new messages would replace queued ones.
        settings = {"host": "127.0.0.1", "port": self.port, "brokerId": str(uuid.uuid4()), "stats": False, "persistence": persistence}
        self.launch("node", AEDES, "--config", self.configure("aedes.json", json.dumps(settings)), is_ready=self.listens)

    def listens(self):
        with socket.create_connection(("127.0.0.1", self.port)):
            return True

    def mqtt(self, program, *options):
        return self.run(program, "-h", "127.0.0.1", "-p", self.port, "--qos", 1, *options).splitlines()

    def write(self, batch):
        if batch == 0:
            for client in self.offline_clients:
                self.mqtt(SUBSCRIBE, "--id", client, "--disable-clean-session", "--topic", "orders/#", "-E")

        for number in range(ORDERS_PER_BATCH):
            self.mqtt(PUBLISH, "--topic", f"orders/{batch}", "--message", f"order {number}")

        # Each batch replaces the readings of the earlier sensors.
        for number in range((batch + 1) * SENSORS_PER_BATCH):
            self.mqtt(PUBLISH, "--topic", f"sensors/{number}", "--message", f"reading {batch}", "--retain")
        self.batches += 1

    def receive(self, topic, count, *options):
        return self.mqtt(SUBSCRIBE, "--topic", topic, "--verbose", "-C", count, "-W", 30, *options)

    def report(self):
        client = self.offline_clients.pop()
        return {
            "queued": self.receive("orders/#", self.batches * ORDERS_PER_BATCH, "--id", client, "--disable-clean-session"),
            "retained": sorted(self.receive("sensors/#", self.batches * SENSORS_PER_BATCH)),
        }


def test_aedes_delivers_what_it_has_stored(migrate):
    report = migrate(Aedes)

    assert report["queued"] == [f"orders/{batch} order {number}" for batch in range(3) for number in range(ORDERS_PER_BATCH)]
    assert report["retained"] == sorted(f"sensors/{number} reading 2" for number in range(3 * SENSORS_PER_BATCH))
