//! Handles the CONNECT of an MQTT client: authenticates the client, opens its session, and sends CONNACK.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_access::revocation::{Credential, Grant};
use fleetline_devices::ConnectionPlace;
use fleetline_hub::devices::connections::Registered;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_mqtt::{ConnAck, Connect, Dialect, Limits, Packet, Sender, Version, encode, reason};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_topics_service::clients::{Admitted, Rights};
use fleetline_topics_service::sessions::{Journal, OpenRequest, Opened, Session};
use fleetline_topics_service::{Broker, Topics, TopicsError, connection_key};
use fleetline_types::TimestampMs;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::client::Client;
use super::connect_refusals::{
    BAD_CLIENT_ID, BUSY, OTHER_LOGIN, Refusal, Refused, TOO_LARGE, UNAVAILABLE, unavailable,
};
use super::connection::Connection;
use super::delivery::Delivery;
use super::keep_alive_and_expiry::Lifetime;
use super::limits::{
    ALIASES_MAX, CLIENT_ID_BYTES_MAX, CLOSE_TIMEOUT, ConnectionLimits, SERVER_ALIASES_MAX, WINDOW_MAX,
};
use super::open_session::OpenSession;
use super::outbound::Outbound;
use super::publisher::Publisher;
use super::subscriber::Subscriber;
use super::sys_topics::SysTopics;
use super::{authentication, persistent_session, token_auth, will};
use crate::close_reason::{Close, refused};
use crate::context::MqttContext;
use crate::refusal_log::{Event, Subject, explain};
use crate::socket::gone;

/// Opens the session and sends CONNACK. `None` if the client is refused.
pub(crate) async fn open<IO: AsyncRead + AsyncWrite + Unpin>(
    context: &Arc<MqttContext>,
    topics: &Arc<Topics>,
    io: &mut IO,
    peer: &PeerInfo,
    packet: &[u8],
    input: &mut Vec<u8>,
) -> Option<Box<Connection>> {
    let (_, dialect) = Dialect::of_connect(packet)?;
    let limits = Limits::of_size(packet.len(), Sender::Client);
    let Ok(Packet::Connect(connect)) = dialect.decode(packet, None, &limits) else { return None };
    let is_there = AtomicBool::new(true);
    let mut opening = pin!(begin(context, topics, peer, &connect, dialect, &is_there));
    let opened = tokio::select! {
        biased;
        opened = &mut opening => opened,
        () = gone(io, input, context.limits.connect_bytes_max) => {
            // Don't cancel the opening, because it may have written the session already.
            is_there.store(false, Ordering::Relaxed);
            opening.await
        }
    };
    let mut output = Vec::new();
    let connection = match opened {
        Ok((connection, terms, present, assigned)) => {
            let responses = responses(&connection.client.rights, &connect);
            let accepted = accepted(terms, &connect, assigned.as_deref(), responses.as_deref());
            // In MQTT 3.1 the flag's byte is reserved.
            let connack = ConnAck { session_present: present && dialect != Dialect::V31, ..accepted };
            // The answer has no field that could be too long.
            encode::connack(&mut output, &connack).ok()?;
            for id in connection.delivery.outbound.to_release() {
                encode::pubrel(&mut output, connect.version, id, reason::SUCCESS);
            }
            Some(connection)
        }
        Err(Refused { refusal: (v311, v5, why), cause }) => {
            refused(why);
            // Only the cluster's failures have a cause. A node that shuts down sends its clients to other nodes.
            if why == BUSY.2 || (why == UNAVAILABLE.2 && cause.is_some()) {
                topics.report_deferred_login(explain(why));
            }
            let client = connect.client_id;
            let login = connect.username.unwrap_or_default();
            let will = connect.will.as_ref().filter(|_| why.starts_with("will"));
            let (event, topic) =
                will.map_or((Event::ConnectRefused, ""), |will| (Event::WillRefused, will.topic));
            let cause = cause.as_deref().unwrap_or_else(|| explain(why));
            context.report(Subject { client, login, address: peer.address }, event, topic, &cause);
            let code = if connect.version == Version::V5 { v5 } else { v311 };
            // MQTT.js and libmosquitto reconnect after a broken connection, but give up after any refusal.
            if ![reason::SERVER_UNAVAILABLE, reason::SERVER_BUSY].contains(&v5) {
                encode::connack(&mut output, &ConnAck::new(connect.version, code)).ok()?;
            }
            None
        }
    };
    let is_in = connection.is_some();
    let answered = async {
        io.write_all(&output).await?;
        if is_in { io.flush().await } else { io.shutdown().await }
    };
    match (timeout(CLOSE_TIMEOUT.max(context.limits.connect_grace), answered).await, connection) {
        (Ok(Ok(())), connection) => connection,
        (_, Some(mut connection)) => {
            // A client that never got its CONNACK leaves no will.
            connection.cancel_will();
            let close = Close::error(reason::SUCCESS, "broken");
            connection.end(io, close).await;
            None
        }
        (_, None) => None,
    }
}

async fn begin(
    context: &Arc<MqttContext>,
    topics: &Arc<Topics>,
    peer: &PeerInfo,
    connect: &Connect<'_>,
    dialect: Dialect,
    is_there: &AtomicBool,
) -> Result<(Box<Connection>, ConnectionLimits, bool, Option<String>), Refused> {
    let gateway = &context.gateway;
    if gateway.connections.closing().is_shut() {
        return Err(UNAVAILABLE.into());
    }
    if connect.client_id.len() > CLIENT_ID_BYTES_MAX {
        return Err(BAD_CLIENT_ID.into());
    }
    let is_under_pressure = gateway.hub.memory_pool().is_under_pressure();
    let _waiting = context.logins.enter(is_under_pressure).await.ok_or(BUSY)?;
    let is_confirmed = authentication::confirm_settings(context, peer, connect).await?;
    // The limits are read after the confirmation, because an outdated expiry would end the session too early.
    let terms =
        ConnectionLimits::new(gateway.hub.settings().get(&MQTT), is_confirmed, topics, connect, dialect);
    let sign_in = gateway.hub.settings().version(&OIDC);
    let assigned = connect.client_id.is_empty().then(|| {
        let mut drawn = [0; 8];
        gateway.hub.random(&mut drawn);
        format!("auto-{:016x}", u64::from_le_bytes(drawn))
    });
    let client = assigned.as_deref().unwrap_or(connect.client_id).to_owned();
    let rights = authentication::rights(context, topics, peer, connect, &client).await?;
    let broker = topics.replicated().await.ok_or(UNAVAILABLE)?;
    let now = TimestampMs(gateway.hub.now_ms());
    let will = will::accept(topics, broker, &rights, connect, &client, now)?;
    check_connack_size(terms, connect, &rights, assigned.as_deref())?;
    let expiry_secs = terms.session_expiry;
    let registered = gateway.connections.register(connection_key(&client));
    let basis = match (rights.by_authority, rights.until_secs) {
        (true, _) => Credential::Authority,
        (false, Some(_)) => Credential::Issuer(sign_in),
        (false, None) => Credential::Own,
    };
    registered.link.rest_on(Grant::new(peer, basis));
    let admitted = broker.clients.stay(&rights, &client, &registered.link).await;
    let place = ConnectionPlace { connection: registered.link.id, ..gateway.hub.place() };
    let login = connect.username.unwrap_or_default().to_owned();
    let address = peer.address.to_string();
    let opening = OpenRequest { client, login, address, fresh: connect.clean_start, expiry_secs, will };
    let is_there = || is_there.load(Ordering::Relaxed);
    let opened = broker.sessions.open(&opening, &rights, &place, is_there).await;
    let Opened { session, journal, present, .. } = opened.map_err(|error| match error {
        TopicsError::OtherLogin => Refused::from(OTHER_LOGIN),
        error => unavailable("the session can't be opened", &error),
    })?;
    registered.link.opened(session.number);
    if !connect.clean_start && !present && expiry_secs == 0 && assigned.is_none() {
        let subject = Subject { client: &session.client, login: &opening.login, address: peer.address };
        context.report(subject, Event::SessionNotKept, "", &explain("no_session_expiry"));
    }
    tracing::debug!(client = ?session.client, number = session.number, ?place, present, "a session is open");
    let login = Login { registered, rights, admitted, session, journal };
    let mut connection = new_connection(context, topics, broker, peer, connect, terms, login);
    let resumed =
        persistent_session::resume(&connection.client, &mut connection.session, &mut connection.delivery)
            .await;
    if let Err(error) = resumed {
        connection.delivery.subscriber.stop_all(broker, &mut connection.session, None).await;
        return Err(unavailable("the session can't be resumed", &error));
    }
    Ok((connection, terms, present, assigned))
}

/// An authenticated client with its open session.
struct Login {
    registered: Registered,
    rights: Rights,
    admitted: Option<Arc<Admitted>>,
    session: Session,
    journal: Journal,
}

fn new_connection(
    context: &Arc<MqttContext>,
    topics: &Arc<Topics>,
    broker: &Arc<Broker>,
    peer: &PeerInfo,
    connect: &Connect<'_>,
    terms: ConnectionLimits,
    login: Login,
) -> Box<Connection> {
    let Login { registered, rights, admitted, session, journal } = login;
    let window = connect.properties.receive_maximum.min(WINDOW_MAX);
    let mut outbound = Outbound::new(window, connect.properties.maximum_packet_size, &session.row);
    outbound.allows_control_characters = context.gateway.hub.settings().get(&MQTT).allow_control_characters;
    if connect.version == Version::V5 {
        outbound.aliases_max = connect.properties.topic_alias_maximum.min(SERVER_ALIASES_MAX);
    }
    let token_expiry = rights.until_secs.and_then(|until| token_auth::expiry(context, until));
    let client = Client {
        context: context.clone(),
        topics: topics.clone(),
        broker: broker.clone(),
        registered,
        id: session.client.clone(),
        version: connect.version,
        terms,
        address: peer.address,
        rights,
        admitted,
        has_method: connect.properties.authentication_method.is_some(),
        is_bridge: connect.properties.is_bridge,
    };
    let delivery = Delivery::new(Subscriber::new(broker.clone(), &session), outbound);
    Box::new(Connection {
        client,
        lifetime: Lifetime::new(terms.idle_timeout(), token_expiry),
        session: OpenSession::new(session, journal, terms.session_expiry > 0),
        delivery,
        publisher: Publisher::default(),
        sys_topics: SysTopics::default(),
        is_torn: false,
    })
}

/// Refuses a client that doesn't accept a packet of the size of its CONNACK.
fn check_connack_size(
    terms: ConnectionLimits,
    connect: &Connect<'_>,
    rights: &Rights,
    assigned: Option<&str>,
) -> Result<(), Refusal> {
    let mut answer = Vec::new();
    let responses = responses(rights, connect);
    let encoded = encode::connack(&mut answer, &accepted(terms, connect, assigned, responses.as_deref()));
    // [MQTT5-3.1.2-24]
    if encoded.is_err()
        || connect.properties.maximum_packet_size.is_some_and(|max| answer.len() > max as usize)
    {
        return Err(TOO_LARGE);
    }
    Ok(())
}

/// The Response Information for a client that asks for it: a topic below its name, if it may subscribe there
/// ([MQTT5-3.1.2-28]).
fn responses(rights: &Rights, connect: &Connect<'_>) -> Option<String> {
    let name = rights.name().filter(|_| connect.properties.request_response_information)?;
    let prefix = format!("clients/{}/response", fleetline_acl::filter::word(name));
    rights.may_subscribe(&format!("{prefix}/#")).then_some(prefix)
}

fn accepted<'a>(
    terms: ConnectionLimits,
    connect: &Connect<'_>,
    assigned: Option<&'a str>,
    responses: Option<&'a str>,
) -> ConnAck<'a> {
    let mut connack = ConnAck::new(connect.version, reason::SUCCESS);
    if connect.version == Version::V5 {
        connack.session_expiry = Some(terms.session_expiry);
        connack.assigned_client_id = assigned;
        connack.response_information = responses;
        // [MQTT5-4.12.0-5]
        connack.authentication_method = connect.properties.authentication_method.map(|_| token_auth::METHOD);
        connack.topic_alias_maximum = Some(ALIASES_MAX);
        connack.receive_maximum = Some(terms.receive_maximum);
        connack.maximum_packet_size = Some(terms.packet_bytes_max);
        // [MQTT5-3.2.2-21]
        connack.server_keep_alive = Some(terms.keep_alive).filter(|seconds| *seconds != connect.keep_alive);
    }
    connack
}
