//! The snapshot encoding of users: the next user number, then the number, name and rules of each user.

use quorate_data::varint::{put_bytes, put_varint};

use super::Acl;

/// The approximate size of one frame of users.
const FRAME_BYTES: usize = 64 << 10;

/// Emits all users as one or more frame bodies.
pub(crate) fn put_users(acl: &Acl, emit: &mut dyn FnMut(&mut Vec<u8>)) {
    let mut body = Vec::new();
    put_varint(&mut body, acl.next);
    for user in acl.iter() {
        put_varint(&mut body, user.number());
        put_bytes(&mut body, user.name());
        put_varint(&mut body, user.words().count() as u64);
        user.words().for_each(|word| put_bytes(&mut body, &word));
        if body.len() >= FRAME_BYTES {
            emit(&mut body);
            body.clear();
            put_varint(&mut body, acl.next);
        }
    }
    emit(&mut body);
}
