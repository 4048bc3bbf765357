//! What this node's clients hear of: what entries did, and what clients of other nodes published (R18).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use quorate_keyspace::{Interest, Keyspace, News};
use quorate_planted::{Bug, is_planted};

use crate::bus::{Held, Publication};

/// Is told what happened, in order: after each entry that did something of interest, and of messages from other nodes. Behind
/// the news stand the clients of this node whose commands the entry carried, by the place of the command; 0 is a client of
/// another node.
pub type OnNews = Rc<dyn Fn(&[News], &[u64])>;

/// Whom to tell of what.
#[derive(Clone)]
pub struct Audience {
    /// What is of interest now.
    pub interest: Rc<Cell<Interest>>,
    /// Hears of it.
    pub on_news: OnNews,
    /// Whether it takes time to find out who is to hear of a message on a channel of this length.
    pub takes_time: Rc<dyn Fn(usize) -> bool>,
    /// What waits to be told, for all shards of a node.
    pub post: Post,
}

/// Messages of other nodes' clients that wait for this node to apply what their senders had written before them, in the order of arrival.
#[derive(Clone, Default)]
pub struct Post(Rc<RefCell<Waiting>>);

#[derive(Default)]
struct Waiting {
    messages: VecDeque<(Publication, Held)>,
    /// What each shard has applied.
    applied: Vec<u64>,
}

impl Post {
    fn put(&self, publication: Publication, held: Held) {
        self.0.borrow_mut().messages.push_back((publication, held));
    }

    fn note_applied(&self, shard: usize, index: u64) {
        let mut waiting = self.0.borrow_mut();
        if waiting.applied.len() <= shard {
            waiting.applied.resize(shard + 1, 0);
        }
        waiting.applied[shard] = index;
    }

    /// The first message, if all shards are where its sender was.
    fn take_due(&self) -> Option<(Publication, Held)> {
        let Waiting { messages, applied } = &mut *self.0.borrow_mut();
        messages.pop_front_if(|(publication, _)| {
            let mut applied = applied.iter().copied().chain(std::iter::repeat(0));
            publication.after.iter().all(|after| *after <= applied.next().expect("endless"))
                || is_planted(Bug::MessageBeforeWrite)
        })
    }
}

impl Default for Audience {
    fn default() -> Self {
        let (on_news, takes_time) = (Rc::new(|_: &[News], _: &[u64]| ()), Rc::new(|_| false));
        Self { interest: Rc::default(), on_news, takes_time, post: Post::default() }
    }
}

/// See the module.
pub(crate) struct Desk {
    audience: Audience,
    shard: usize,
    /// What guests want to hear of.
    pub(crate) of_guests: Interest,
}

impl Desk {
    pub(crate) fn new(audience: Audience, shard: usize) -> Self {
        Self { audience, shard, of_guests: Interest::default() }
    }

    /// Before an entry is applied. Whether it matters whose commands it carries.
    pub(crate) fn before(&self, keyspace: &mut Keyspace) -> bool {
        let interest = self.audience.interest.get();
        let Interest { messages, keys } = self.of_guests;
        keyspace
            .set_interest(Interest { messages: messages || interest.messages, keys: keys || interest.keys });
        interest.keys
    }

    /// After it; `authors` are the clients of this node whose commands it carried, by place.
    pub(crate) fn after(&mut self, keyspace: &mut Keyspace, authors: &[u64]) -> Vec<News> {
        let news = keyspace.take_news();
        if !news.is_empty() {
            (self.audience.on_news)(&news, authors);
        }
        self.deliver(keyspace.index());
        news
    }

    /// Whether it takes time to hand out a message.
    pub(crate) fn takes_time(&self, publication: &Publication) -> bool {
        (self.audience.takes_time)(publication.channel.len())
    }

    /// A message of another node's client.
    pub(crate) fn published(&mut self, publication: Publication, held: Held, index: u64) {
        self.audience.post.put(publication, held);
        self.deliver(index);
    }

    /// There may be changes that this node's clients were not told of.
    pub(crate) fn gap(&self) {
        if self.audience.interest.get().keys {
            (self.audience.on_news)(&[News::AnyChanged], &[]);
        }
    }

    /// Hands out the messages that waited for the state of this shard to come to `index`.
    pub(crate) fn deliver(&mut self, index: u64) {
        self.audience.post.note_applied(self.shard, index);
        while let Some((publication, _held)) = self.audience.post.take_due() {
            let Publication { channel, message, sharded, .. } = publication;
            let (channel, message) = (channel.as_ref().into(), message.as_ref().into());
            (self.audience.on_news)(&[News::Message { channel, message, sharded }], &[]);
        }
    }
}
