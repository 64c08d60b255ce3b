//! The client against listeners that the tests open on loopback.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::Refusal;

const OK: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";

/// Gives the same response to every request, and keeps the heads of the requests.
struct Server {
    address: SocketAddr,
    heads: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(response: &str) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server { address: listener.local_addr().unwrap(), heads: Arc::default() };
        let heads = server.heads.clone();
        let response = response.to_owned();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(char::from(stream.read_u8().await.unwrap()));
                }
                heads.lock().push(head.to_lowercase());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        server
    }

    fn url(&self, host: &str) -> String {
        format!("http://{host}:{}/", self.address.port())
    }
}

/// A client that ignores the proxies of the environment.
fn client(networks: &str, internal: &[SocketAddr]) -> HttpClient {
    let rule = Arc::new(AddressRule::new(networks, internal).unwrap());
    let options = HttpOptions {
        timeout: Duration::from_secs(600),
        response_bytes_max: 4,
        idle_connections_per_host: 1,
    };
    HttpClient { proxies: Matcher::builder().build_strict().unwrap(), ..HttpClient::new(rule, options) }
}

async fn get(client: &HttpClient, url: &str, scope: Scope) -> Result<Response<Bytes>, OutboundError> {
    client.send(Request::get(url).body(Bytes::new()).unwrap(), scope).await
}

#[tokio::test]
async fn the_rule_applies_to_names_and_to_each_spelling_of_an_address() {
    let server = Server::start(OK).await;
    let allowing = client("127.0.0.1", &[]);
    let hosts = ["localhost", "127.0.0.1", "2130706433", "0x7f.1"];
    for host in hosts {
        let url = server.url(host);
        assert_eq!(get(&allowing, &url, Scope::Standard).await.unwrap().body(), "hi");
        for refused in [
            get(&allowing, &url, Scope::PublicOnly).await,
            get(&client("127.0.0.1", &[server.address]), &url, Scope::Standard).await,
            get(&client("10.0.0.0/8", &[]), &url, Scope::WithLinkLocal).await,
        ] {
            assert!(matches!(refused, Err(OutboundError::Refused(_))), "{host}: {refused:?}");
        }
    }
    assert_eq!(server.heads.lock().len(), hosts.len());
}

#[tokio::test]
async fn redirects_are_not_followed_and_bodies_are_limited() {
    let target = Server::start(OK).await;
    let location = target.url("127.0.0.1");
    let redirecting =
        Server::start(&format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n"))
            .await;
    let client = client("", &[]);
    let response = get(&client, &redirecting.url("127.0.0.1"), Scope::Standard).await.unwrap();
    assert_eq!(response.headers()["location"], location.as_str());
    assert!(target.heads.lock().is_empty());

    let large = Server::start("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello").await;
    let response = get(&client, &large.url("127.0.0.1"), Scope::Standard).await;
    assert!(matches!(response, Err(OutboundError::TooLarge(4))), "{response:?}");
    let response = get(&client, &location.replace("http", "ftp"), Scope::Standard).await;
    assert!(matches!(response, Err(OutboundError::InvalidUrl)), "{response:?}");
}

/// The stand-in for the proxy forwards nothing.
#[tokio::test]
async fn proxies_get_allowed_destinations_except_loopback() {
    let proxy = Server::start(OK).await;
    let direct = Server::start(OK).await;
    let proxies = Matcher::builder()
        .all(format!("http://ann:secret@{}", proxy.address))
        .no("192.0.2.9")
        .build_strict()
        .unwrap();
    let client = HttpClient { proxies, ..client("192.0.2.0/24, 127.0.0.1", &[]) };
    assert_eq!(get(&client, "http://192.0.2.1/a", Scope::Standard).await.unwrap().body(), "hi");
    // The tunnel opens, and then the TLS handshake fails.
    assert!(get(&client, "https://192.0.2.1/a", Scope::Standard).await.is_err());
    let refused = get(&client, "http://198.51.100.1/", Scope::Standard).await;
    assert!(matches!(refused, Err(OutboundError::Refused(Refusal::NotListed(_)))), "{refused:?}");
    get(&client, &direct.url("localhost"), Scope::Standard).await.unwrap();
    assert_eq!(direct.heads.lock().len(), 1);

    let heads = proxy.heads.lock().clone();
    let first_lines: Vec<&str> = heads.iter().filter_map(|head| head.lines().next()).collect();
    assert_eq!(first_lines, ["get http://192.0.2.1/a http/1.1", "connect 192.0.2.1:443 http/1.1"]);
    assert!(heads.iter().all(|head| head.contains("proxy-authorization: basic ")), "{heads:?}");

    // An exempt host gets the direct route. No request is sent.
    client.client_for(&Url::parse("http://192.0.2.9/").unwrap(), Scope::PublicOnly).await.unwrap();
    assert!(client.clients.lock().contains_key(&Route::Direct { scope: Scope::PublicOnly, port: 0 }));
}

/// Reads the head of a request.
async fn read_head(stream: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
}

#[tokio::test]
async fn a_request_without_a_response_closes_the_idle_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let mut client = client("", &[]);
    client.options.idle_connections_per_host = 2;
    let serve_two = async {
        let mut streams = [listener.accept().await.unwrap().0, listener.accept().await.unwrap().0];
        for stream in &mut streams {
            read_head(stream).await;
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        }
        streams
    };
    let request = || get(&client, &url, Scope::Standard);
    let (first, second, mut streams) = tokio::join!(request(), request(), serve_two);
    assert!(first.is_ok() && second.is_ok());

    tokio::time::pause();
    assert!(tokio::time::timeout(SILENCE_MIN, request()).await.is_err());
    tokio::time::resume();
    assert!(client.clients.lock().is_empty());
    assert_eq!(client.discarded.load(Ordering::Relaxed), 1);
    for stream in &mut streams {
        // This returns when the client has closed the connection.
        drop(stream.read_to_end(&mut Vec::new()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn an_address_that_answers_late_is_tried_first() {
    let client = client("", &[]);
    let addresses = [1, 2, 3].map(|last| SocketAddr::from(([127, 0, 0, last], 80)));
    for (delay, first) in [(Duration::ZERO, addresses[0]), (SILENCE_MIN, addresses[2])] {
        let unanswered = Unanswered { owner: &client, client: None, began: Instant::now() };
        tokio::time::advance(delay).await;
        unanswered.answered(Some(addresses[2]));
        let mut ordered = addresses;
        order(&mut ordered, 0, &client.preferred.lock());
        assert_eq!(ordered[0], first);
    }
}
