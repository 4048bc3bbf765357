//! Decodes users from a snapshot or from another shard.

use std::sync::Arc;

use quorate_data::varint::{DecodeError, take_bytes, take_varint};

use super::check_name;
use crate::state::catalog::users::{Acl, DEFAULT_NAME, DEFAULT_USER, NODE_USER, User};

/// Decodes one chunk of users into `acl`. The input is untrusted.
pub(crate) fn take_users(acl: &mut Acl, mut body: &[u8]) -> Result<(), DecodeError> {
    acl.next = take_varint(&mut body)?;
    if acl.last_number() >= acl.next {
        return Err(DecodeError);
    }
    while !body.is_empty() {
        let number = take_varint(&mut body)?;
        let name = take_bytes(&mut body)?;
        let count = usize::try_from(take_varint(&mut body)?).map_err(|_| DecodeError)?;
        // Each rule takes at least one byte.
        if count > body.len() {
            return Err(DecodeError);
        }
        let rules = (0..count).map(|_| take_bytes(&mut body)).collect::<Result<Vec<_>, _>>()?;
        let is_default = name == DEFAULT_NAME;
        let is_taken = !is_default && (acl.by_number(number).is_some() || acl.get(name).is_some());
        if is_taken || number == NODE_USER || is_default != (number == DEFAULT_USER) || number >= acl.next {
            return Err(DecodeError);
        }
        check_name(name).map_err(|_| DecodeError)?;
        let mut user = User::new(number, Arc::from(name), false);
        user.change(&rules, false).map_err(|_| DecodeError)?;
        acl.insert(user);
    }
    Ok(())
}
