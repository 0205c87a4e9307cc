//! Who calls, and from where.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use timberline_proto::internal as pb;
use timberline_tls::Shown;

use crate::access::{Lasts, Source, User};
use crate::addresses::as_reached;
use crate::listen::Origin;

/// See the module.
#[derive(Debug)]
pub struct Caller {
    /// Where it calls from, as it is shown.
    pub(super) address: String,
    host: String,
    /// The key of the listener that it came to; empty: none.
    listener: &'static str,
    /// What it calls itself, once it has said that.
    pub(super) name: OnceLock<String>,
    /// By which address of this host it came.
    reached: Option<IpAddr>,
    /// By which way it came in.
    pub(super) via: Via,
    /// What the connection's handshake has shown: a certificate says who calls, too.
    shown: Shown,
    of_certificate: OnceLock<Arc<User>>,
    /// Who logs in again, does so as the same user.
    pub(super) login: ArcSwapOption<User>,
    /// A broker asks for itself, and may do everything.
    pub(super) is_broker: bool,
}

/// The ways in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// A client, whose calls are counted as such.
    Client,
    /// The console of this broker: it shows what is known, and waits for nothing to be confirmed.
    Console,
    /// Another broker, which hands its client's call on: it is answered here or refused.
    Peer,
}

impl Caller {
    fn new(origin: Option<&Origin>, via: Via) -> Caller {
        let address = origin.map_or_else(String::new, |origin| origin.address.to_string());
        Caller {
            host: host_of(&address),
            address,
            listener: origin.map_or("", |origin| origin.listener),
            name: OnceLock::new(),
            reached: origin.and_then(|origin| origin.reached),
            via,
            shown: origin
                .map(|origin| origin.shown.clone())
                .unwrap_or_default(),
            of_certificate: OnceLock::new(),
            login: ArcSwapOption::empty(),
            is_broker: false,
        }
    }

    /// Whether the caller is connected to a Kafka listener.
    pub(super) fn is_kafka(&self) -> bool {
        self.listener.contains("kafka")
    }

    /// A client.
    pub fn client(origin: Option<&Origin>) -> Caller {
        Caller::new(origin, Via::Client)
    }

    /// Whoever looks at this broker's console.
    pub fn console(origin: Option<&Origin>) -> Caller {
        Caller::new(origin, Via::Console)
    }

    /// This broker, for what its console samples.
    pub fn broker() -> Caller {
        Caller {
            is_broker: true,
            ..Caller::new(None, Via::Console)
        }
    }

    /// The client of another broker, as that one names it.
    pub(crate) fn of_peer(told: Option<pb::Caller>) -> Caller {
        let told = told.unwrap_or_default();
        let caller = Caller {
            host: host_of(&told.address),
            address: told.address,
            is_broker: told.is_broker,
            ..Caller::new(None, Via::Peer)
        };
        if !told.principal.is_empty() {
            caller.login.store(Some(Arc::new(User {
                name: Arc::from(told.principal.as_str()),
                lasts: Lasts::Connected,
            })));
        }
        caller
    }

    /// For a call that is handed on.
    pub(super) fn told(&self) -> pb::Caller {
        pb::Caller {
            principal: self
                .user()
                .map_or_else(String::new, |user| user.name.to_string()),
            address: self.address.clone(),
            is_broker: self.is_broker,
        }
    }

    /// Who it is: as whom it logged in, or else whom its certificate is for.
    pub(super) fn user(&self) -> Option<Arc<User>> {
        if let Some(user) = self.login.load_full() {
            return Some(user);
        }
        let name = self.shown.name()?;
        let user = self.of_certificate.get_or_init(|| {
            Arc::new(User {
                name: Arc::clone(name),
                lasts: Lasts::Connected,
            })
        });
        Some(Arc::clone(user))
    }

    /// Whether its certificate is one of a broker.
    pub(super) fn is_server(&self) -> bool {
        self.shown.is_server()
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.shown.is_encrypted()
    }

    /// An address of this broker as the caller reaches it.
    pub(super) fn reaches(&self, told: &str) -> String {
        as_reached(told, self.reached)
    }

    /// Where it calls from, for the audit trail.
    pub(super) fn source(&self) -> Source<'_> {
        Source {
            host: &self.host,
            listener: self.listener,
            client: self.name.get().map_or("", String::as_str),
            connection: &self.address,
        }
    }

    /// IP address that it calls from, as rules write it.
    pub(super) fn host(&self) -> &str {
        &self.host
    }
}

/// An IPv4 address is one by whichever socket it came.
fn host_of(address: &str) -> String {
    let address: Result<SocketAddr, _> = address.parse();
    address.map_or_else(
        |_| String::new(),
        |address| address.ip().to_canonical().to_string(),
    )
}
