//! Runs one connection: reads its requests, passes each to its handler, and writes the responses in order.
//!
//! Produce requests overlap, so that a producer doesn't wait for the disk after each of them. Any other request starts
//! when all earlier requests are answered, and holds up the later requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::peer::PeerInfo;
use fleetline_access::settings::{AccessSettings, Versions};
use fleetline_hub::confirmed::Confirmed;
use fleetline_kafka::{
    ApiVersionsResponse, ErrorCode, ListGroupsResponse, ProduceRequest, ProduceResponse, Request,
    RequestHeader, Response,
};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;

use crate::brokers::Listener;
use crate::client::Client;
use crate::errors::End;
use crate::fetch::Fetcher;
use crate::memory::Kind;
use crate::produce::{self, Producing};
use crate::socket::{Frame, Incoming, Socket};
use crate::{
    KafkaFront, configs, delete_records, group_access, list_offsets, metadata, sasl_login, topic_admin,
};

/// The maximum size of a request. Java and librdkafka send at most 1 MiB by default.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// Reading pauses while this many Produce requests are in flight.
const IN_FLIGHT_MAX: usize = 16;
/// Reading pauses while the batches in flight have this many bytes.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The memory that is reserved while a list of groups or configs is built.
const LISTING_BYTES: usize = 2 << 20;
/// How long a connection may have no request. It is Apache Kafka's default, and clients close theirs a little sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs one connection to its end.
pub async fn serve<IO>(front: Arc<KafkaFront>, listener: Listener, io: IO, peer: PeerInfo)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let _counted = Counted::new();
    let mut socket = Socket::new(io);
    let end = match sasl_login::log_in(&front, &mut socket, peer.address).await {
        Ok(login) => {
            let account = front.memory.account(login.policy(), peer.address.ip());
            socket.set_account(account.clone());
            let client = Client { front: &front, login: &login, listener, account: &account };
            Connection::new(client, &mut socket).run().await
        }
        Err(end) => end,
    };
    end.report(peer.address);
    socket.close().await;
}

/// Counts a connection for as long as it lives.
struct Counted;

impl Counted {
    fn new() -> Counted {
        metrics::gauge!("fleetline_kafka_connections").increment(1.0);
        Counted
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        metrics::gauge!("fleetline_kafka_connections").decrement(1.0);
    }
}

/// A Produce request whose batches have all been stored or refused.
struct Produced {
    header: RequestHeader,
    response: ProduceResponse,
    wants_response: bool,
    bytes: usize,
}

struct Connection<'a, IO> {
    client: Client<'a>,
    socket: &'a mut Socket<IO>,
    watch: Watch,
    producing: Producing,
    fetcher: Fetcher,
    in_flight: FuturesOrdered<BoxFuture<'a, Produced>>,
    in_flight_bytes: usize,
}

impl<'a, IO: AsyncRead + AsyncWrite + Unpin> Connection<'a, IO> {
    fn new(client: Client<'a>, socket: &'a mut Socket<IO>) -> Self {
        Connection {
            client,
            socket,
            watch: Watch::new(client.front),
            producing: Producing::default(),
            fetcher: Fetcher::default(),
            in_flight: FuturesOrdered::new(),
            in_flight_bytes: 0,
        }
    }

    async fn run(mut self) -> End {
        let Err(end) = self.answer_requests().await;
        // A producer with `acks=0` closes its connection right after its last batch, which must still be stored.
        let mut is_heard = matches!(end, End::Stopping | End::Revoked | End::Unconfirmed);
        while let Some(produced) = self.in_flight.next().await {
            is_heard = is_heard && self.acknowledge(produced).await.is_ok();
        }
        end
    }

    async fn answer_requests(&mut self) -> Result<Infallible, End> {
        loop {
            let Frame { bytes, memory: _memory } = self.next_frame().await?;
            self.watch.check_with(self.client, &sasl_login::leased_settings(self.client.front).await?)?;
            match Incoming::decode(bytes)? {
                Incoming::Request(header, request) => {
                    metrics::counter!("fleetline_kafka_requests_total", "request" => header.api_key.name())
                        .increment(1);
                    match *request {
                        Request::Produce(request) => self.begin_produce(header, request).await?,
                        request => self.answer_alone(&header, request).await?,
                    }
                }
                Incoming::LaterApiVersions(correlation_id) => {
                    self.finish_produces().await?;
                    self.socket.offer_versions(correlation_id).await?;
                }
            }
        }
    }

    /// Waits for the next frame, and meanwhile answers the Produce requests in flight.
    async fn next_frame(&mut self) -> Result<Frame, End> {
        loop {
            let is_idle = self.in_flight.is_empty();
            let has_room = self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX;
            let produced = tokio::select! {
                biased;
                end = self.watch.ended(self.client) => return Err(end),
                Some(produced) = self.in_flight.next() => produced,
                frame = self.socket.read_frame(REQUEST_BYTES_MAX), if has_room => return frame,
                () = sleep(IDLE_TIMEOUT), if is_idle => return Err(End::Idle),
            };
            self.acknowledge(produced).await?;
        }
    }

    async fn begin_produce(&mut self, header: RequestHeader, request: ProduceRequest) -> Result<(), End> {
        // The size of the batches is known only after their conversion.
        let mut memory = loop {
            let produced = tokio::select! {
                biased;
                memory = self.client.account.reserve(Kind::Batches, 0) => break memory,
                Some(produced) = self.in_flight.next() => produced,
                end = self.watch.ended(self.client) => return Err(end),
            };
            self.acknowledge(produced).await?;
        };
        self.watch.check(self.client)?;
        let wants_response = request.acks != 0;
        let (bytes, response) = self.producing.begin(self.client, header.version, request);
        memory.resize(bytes);
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Box::pin(async move {
            let response = response.await;
            drop(memory);
            Produced { header, response, wants_response, bytes }
        }));
        Ok(())
    }

    async fn acknowledge(&mut self, produced: Produced) -> Result<(), End> {
        self.in_flight_bytes -= produced.bytes;
        if produced.wants_response {
            return self.socket.respond(&produced.header, produced.response.into()).await;
        }
        // Closing the connection is the only way to tell such a producer about an error.
        let mut partitions = produced.response.responses.iter().flat_map(|topic| &topic.partition_responses);
        if partitions.all(|partition| partition.error_code == ErrorCode::NONE) {
            Ok(())
        } else {
            Err(End::Unacknowledged)
        }
    }

    async fn finish_produces(&mut self) -> Result<(), End> {
        while let Some(produced) = self.in_flight.next().await {
            self.acknowledge(produced).await?;
        }
        Ok(())
    }

    async fn answer_alone(&mut self, header: &RequestHeader, request: Request) -> Result<(), End> {
        self.finish_produces().await?;
        // Only requests that wait for others are abandoned. A client may close its connection after a commit or a
        // LeaveGroup request without waiting for the response.
        let waits = matches!(request, Request::Fetch(_) | Request::JoinGroup(_) | Request::SyncGroup(_));
        let response = tokio::select! {
            biased;
            response = Box::pin(answer(self.client, &mut self.fetcher, header, request)) => response?,
            end = self.watch.ended(self.client), if waits => return Err(end),
            end = self.socket.closed(), if waits => return Err(end),
        };
        self.watch.check(self.client)?;
        self.socket.respond(header, response).await
    }
}

/// Answers any request except Produce.
async fn answer(
    client: Client<'_>,
    fetcher: &mut Fetcher,
    header: &RequestHeader,
    request: Request,
) -> Result<Response, End> {
    // As with Fetch, these responses can be much larger than their requests.
    let is_listing =
        matches!(request, Request::ListGroups(_) | Request::DescribeGroups(_) | Request::DescribeConfigs(_))
            || matches!(&request, Request::OffsetFetch(fetch) if fetch.groups.len() > 1);
    let _memory =
        if is_listing { Some(client.account.reserve(Kind::Responses, LISTING_BYTES).await) } else { None };
    Ok(match request {
        Request::ApiVersions(_) => ApiVersionsResponse::supported(ErrorCode::NONE).into(),
        Request::Metadata(request) => metadata::describe(client, request).await.into(),
        Request::FindCoordinator(request) => {
            metadata::find_coordinators(client, header.version, request).await.into()
        }
        Request::InitProducerId(request) => produce::init_producer(client, &request).into(),
        Request::Fetch(request) => fetcher.fetch(client, header.version, request).await.into(),
        Request::ListOffsets(request) => list_offsets::list(client, request).await.into(),
        Request::CreateTopics(request) => topic_admin::create_topics(client, request).await.into(),
        Request::DeleteTopics(request) => topic_admin::delete_topics(client, request).await.into(),
        Request::CreatePartitions(request) => topic_admin::create_partitions(client, request).into(),
        Request::DeleteRecords(request) => delete_records::delete(client, request).await.into(),
        Request::DescribeAcls(_) => topic_admin::no_acls().into(),
        Request::DescribeConfigs(request) => configs::describe(client, request).await.into(),
        Request::AlterConfigs(request) => configs::replace(client, request).await.into(),
        Request::IncrementalAlterConfigs(request) => configs::change(client, request).await.into(),
        // Clients ask every broker for its groups and join the lists. Every node knows all groups.
        Request::ListGroups(_) if !client.front.brokers.layout(client.listener).await.is_first() => {
            ListGroupsResponse::default().into()
        }
        request => group_access::answer(client, header, request)
            .await
            .ok_or_else(|| End::Login("a connection can log in only once".to_owned()))?,
    })
}

/// Notices when a connection must end because the node stops or the client's permissions have changed.
struct Watch {
    /// The versions of the settings that last admitted the client.
    checked: Option<Versions>,
    review: BoxFuture<'static, ()>,
    closing: BoxFuture<'static, ()>,
}

impl Watch {
    fn new(front: &KafkaFront) -> Watch {
        Watch {
            checked: None,
            review: Box::pin(front.connections.reviews().turn()),
            closing: Box::pin(front.connections.closing().turn()),
        }
    }

    fn check(&mut self, client: Client<'_>) -> Result<(), End> {
        self.check_with(client, &client.front.devices.settings_for_recheck().ok_or(End::Unconfirmed)?)
    }

    fn check_with(&mut self, client: Client<'_>, settings: &Confirmed) -> Result<(), End> {
        let versions = Some(settings.versions());
        if self.checked != versions && !client.login.is_current(settings) {
            return Err(End::Revoked);
        }
        self.checked = versions;
        Ok(())
    }

    /// The future can be dropped at any time. Don't call this again after it has completed.
    async fn ended(&mut self, client: Client<'_>) -> End {
        loop {
            tokio::select! {
                () = &mut self.closing => return End::Stopping,
                () = &mut self.review => {}
            }
            self.review = Box::pin(client.front.connections.reviews().turn());
            if let Err(end) = self.check(client) {
                return end;
            }
        }
    }
}
