"""LemonLDAP::NG, a single sign-on portal in Perl, keeps sessions and login histories in two databases, with sets as indexes."""

import grp
import json
import os
import pwd

import pytest
from real_application import DEBIAN, DEBIAN_LIBRARIES, RealApplication, http
from support.cluster import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

SHARE = DEBIAN / "usr/share/lemonldap-ng"
PERL, PLACKUP, SESSIONS = DEBIAN / "usr/bin/perl", DEBIAN / "usr/bin/plackup", SHARE / "bin/lemonldap-ng-sessions"
# The accounts of its demonstration backend. The password is the name.
USERS = ("dwho", "rtyler", "msmith")
LOGINS_PER_BATCH = 9

LOCAL_SETTINGS = """
[configuration]
type = File
dirName = {folder}

[all]
logger = Lemonldap::NG::Common::Logger::Std
logLevel = warn

[portal]
templateDir = {share}/portal/templates
staticPrefix = /static
languages = en
"""
SETTINGS = {
    "cfgNum": 1,
    "cfgDate": 1,
    "portal": "http://auth.example.com/",
    "domain": "example.com",
    "locationRules": {"auth.example.com": {"default": "accept"}},
    "key": "a secret of tests",
    "authentication": "Demo",
    "userDB": "Same",
    "requireToken": 0,
    "loginHistoryEnabled": 1,
    "successLoginNumber": 100,
    "whatToTrace": "uid",
    "macros": {"browser": "$ENV{HTTP_USER_AGENT}"},
    # Without a local cache, each request reads its session from the database.
    "localSessionStorage": "",
    "globalStorage": "Apache::Session::Browseable::Redis",
    "persistentStorage": "Apache::Session::Browseable::Redis",
}


class LemonLDAP(RealApplication):
    programs = (PERL, PLACKUP, SESSIONS)

    def __init__(self, folder):
        super().__init__(folder)
        self.cookies = []
        modules = [DEBIAN / "usr/share/perl5", *DEBIAN.glob("usr/share/perl/5.*"), *DEBIAN_LIBRARIES.glob("perl*/5.*"), DEBIAN_LIBRARIES / "perl-base"]
        settings = self.configure("lemonldap-ng.ini", LOCAL_SETTINGS.format(folder=folder, share=SHARE))
        self.environment |= {"PERL5LIB": ":".join(map(str, modules)), "LLNG_DEFAULTCONFFILE": str(settings)}

    def start(self, database_port):
        self.port = next(free_ports())
        server = f"127.0.0.1:{database_port}"
        storage = {
            "globalStorageOptions": {"server": server, "database": 2, "Index": "uid"},
            "persistentStorageOptions": {"server": server, "database": 3, "Index": "_session_uid"},
        }
        self.configure("lmConf-1.json", json.dumps(SETTINGS | storage))
        self.launch(
            PERL, PLACKUP, "--env", "deployment", "--host", "127.0.0.1", "--port", self.port, SHARE / "portal/htdocs/index.psgi",
            is_ready=lambda: self.ask("GET", "/ping"),
        )

    def ask(self, method, path, body=None, headers=None):
        return http(self.port, method, path, body, {"Host": "auth.example.com", "Accept": "application/json", **(headers or {})})

    def write(self, batch):
        first = batch * LOGINS_PER_BATCH
        for number in range(first, first + LOGINS_PER_BATCH):
            user = USERS[number % len(USERS)]
            headers = {"Content-Type": "application/x-www-form-urlencoded", "User-Agent": f"browser{number}"}
            status, reply = self.ask("POST", "/", f"user={user}&password={user}".encode(), headers)
            assert status == 200, reply
            self.cookies.append({"Cookie": f"lemonldap={json.loads(reply)['id']}"})

        if batch > 0:
            self.ask("GET", "/?logout=1", headers=self.cookies[first - 1])

    def search(self, *options):
        # By default, it switches to the account of the web server.
        account = ["--user", pwd.getpwuid(os.getuid()).pw_name, "--group", grp.getgrgid(os.getgid()).gr_name]
        return json.loads(self.run(PERL, SESSIONS, *account, "search", *options))

    def report(self):
        return {
            "sessions": sorted((session["browser"], session["uid"]) for session in self.search()),
            "sessions of dwho": sorted(session["browser"] for session in self.search("--where", "uid=dwho")),
            "logins": {history["_session_uid"]: len(history["_loginHistory"]["successLogin"]) for history in self.search("--persistent")},
            "is logged in": [self.ask("GET", "/", headers=cookie)[0] == 200 for cookie in self.cookies],
        }


def test_lemonldap_keeps_its_users_logged_in(migrate):
    report = migrate(LemonLDAP)

    assert len(report["sessions"]) == report["is logged in"].count(True) == 3 * LOGINS_PER_BATCH - 2
    assert len(report["sessions of dwho"]) == LOGINS_PER_BATCH
    assert report["logins"] == dict.fromkeys(USERS, LOGINS_PER_BATCH)
