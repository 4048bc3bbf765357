//! MODULE LIST, which is also a part of the reply to HELLO.

use quorate_keyspace::Reply;
use quorate_keyspace::command::modules;

use super::Cx;

pub(super) fn list(cx: &Cx<'_>, reply: &mut Reply<'_>) {
    let modules = modules::at(cx.level());
    reply.array(modules.len());
    for module in modules {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(module.name.as_bytes());
        reply.bulk(b"ver");
        reply.int(module.version.into());
        reply.bulk(b"path");
        reply.bulk(b"");
        reply.bulk(b"args");
        reply.array(0);
    }
}
