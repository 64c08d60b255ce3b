//! Mistakes at the start of a node: its options, its token, its data directory and its address.

use std::io;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use fleetline_local_cluster::NodeAddresses;

use super::healing::{check_ready, require_service, wait_for};
use crate::episodes::testbed::{Testbed, WAIT_LIMIT};
use crate::network::spare_address;
use crate::world::empty_folder;

/// How long a node runs until the operator notices the mistake. In milliseconds.
const UNNOTICED: Range<u64> = 3_000..6_000;
/// The same without a disk. It is long enough for the check of availability to find a ready node that serves no device.
const UNNOTICED_WITHOUT_DISK: Range<u64> = 18_000..20_000;
/// The blocks of spare addresses.
const ONE_MOVED: usize = 1;
const ALL_MOVED: usize = 2;
const MISTYPED: usize = 3;

/// The place of a random node that has joined with a token.
pub fn any_joined(bed: &mut Testbed<'_>) -> usize {
    bed.random.within(1..bed.cluster.len() as u64) as usize
}

/// The places of two random nodes.
fn any_pair(bed: &mut Testbed<'_>) -> [usize; 2] {
    let places = bed.random.shuffled(&bed.all());
    [places[0], places[1]]
}

/// Starts stopped nodes wrongly, lets them run, and stops them. They may refuse to start. A single node must not keep the
/// others from serving.
fn run_wrongly(
    bed: &mut Testbed<'_>,
    places: &[usize],
    arguments: &[&str],
    millis: Range<u64>,
) -> io::Result<()> {
    places.iter().try_for_each(|place| bed.cluster.node(*place).start(arguments))?;
    // On a slow machine, the start itself can take longer than the mistake lasts.
    bed.wait(WAIT_LIMIT, |bed| {
        places.iter().all(|place| bed.is_down(*place) || !bed.page(*place, "/status").is_null())
    })?;
    let time = Duration::from_millis(bed.random.within(millis));
    bed.wait(time, |bed| places.iter().all(|place| bed.is_down(*place)))?;
    if let [place] = places {
        let others: Vec<usize> = bed.all().into_iter().filter(|other| other != place).collect();
        require_service(bed, &others)
            .map_err(|error| io::Error::other(format!("before the correction: {error}")))?;
    }
    places.iter().try_for_each(|place| bed.stop(*place))
}

/// Restarts a node with wrong arguments or listeners, and then with the right ones.
fn restart_wrongly(
    bed: &mut Testbed<'_>,
    place: usize,
    arguments: &[&str],
    change: fn(&mut NodeAddresses),
) -> io::Result<()> {
    let right = bed.cluster.node(place).addresses();
    let mut wrong = right;
    change(&mut wrong);
    bed.stop(place)?;
    bed.cluster.node(place).set_addresses(wrong);
    run_wrongly(bed, &[place], arguments, UNNOTICED)?;
    bed.cluster.node(place).set_addresses(right);
    bed.start(place)
}

pub fn add_options(bed: &mut Testbed<'_>, arguments: &[&str]) -> io::Result<()> {
    let place = bed.any();
    restart_wrongly(bed, place, arguments, |_| {})
}

/// Without `--advertise`, a node listens on its own loopback interface, and announces that address.
pub fn omit_advertise(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any();
    restart_wrongly(bed, place, &[], |addresses| {
        addresses.client.set_ip(Ipv4Addr::LOCALHOST.into());
        addresses.peer.set_ip(Ipv4Addr::LOCALHOST.into());
    })
}

pub fn mistype_address(bed: &mut Testbed<'_>) -> io::Result<()> {
    add_options(bed, &["--advertise", &spare_address(0, MISTYPED).to_string()])
}

pub fn take_address_of_peer(bed: &mut Testbed<'_>) -> io::Result<()> {
    let [place, peer] = any_pair(bed);
    let address = bed.cluster.node(peer).addresses().peer.ip().to_string();
    restart_wrongly(bed, place, &["--advertise", &address], |_| {})
}

pub fn mistype_ports(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any();
    restart_wrongly(bed, place, &[], |addresses| {
        addresses.client.set_port(4343);
        addresses.peer.set_port(4344);
    })
}

fn restart_with_token(bed: &mut Testbed<'_>, place: usize, token: &str) -> io::Result<()> {
    bed.stop(place)?;
    bed.start_with(place, &["--join", token])
}

/// Restarts a node with the token that it has joined with.
pub fn keep_token(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = any_joined(bed);
    let token = bed.cluster.node(place).token().map(str::to_owned);
    let token = token.ok_or_else(|| io::Error::other("the node has joined without a token"))?;
    restart_with_token(bed, place, &token)
}

/// Creates a token, and waits until it has expired.
pub fn expired_token(bed: &mut Testbed<'_>) -> io::Result<String> {
    let token = bed.cluster.fleetline(&["cluster", "token", "--valid-for", "1s"])?;
    bed.pass(2_000..2_500)?;
    Ok(token.trim().to_owned())
}

pub fn pass_expired_token(bed: &mut Testbed<'_>) -> io::Result<()> {
    let (place, token) = (bed.any(), expired_token(bed)?);
    restart_with_token(bed, place, &token)
}

/// Starts a node on the empty mount point of its disk. Then the disk is mounted again.
pub fn miss_disk(bed: &mut Testbed<'_>, place: usize, arguments: &[&str]) -> io::Result<()> {
    bed.stop(place)?;
    bed.disk(place).unmount()?;
    // An earlier start without the disk may have left files there.
    empty_folder(&bed.data(place))?;
    run_wrongly(bed, &[place], arguments, UNNOTICED_WITHOUT_DISK)?;
    bed.disk(place).mount()?;
    bed.start_with(place, arguments)
}

pub fn swap_disks(bed: &mut Testbed<'_>) -> io::Result<()> {
    let places = any_pair(bed);
    places.iter().try_for_each(|place| bed.stop(*place))?;
    bed.swap_disks(places)?;
    run_wrongly(bed, &places, &[], UNNOTICED)?;
    bed.swap_disks(places)?;
    places.iter().try_for_each(|place| bed.start(*place))
}

/// Gives a stopped node its address of this block. The old address is gone.
fn renumber(bed: &mut Testbed<'_>, place: usize, block: usize) -> io::Result<()> {
    let node = bed.cluster.node(place);
    node.set_addresses(
        bed.machine.network.borrow_mut().renumber(node.host(), spare_address(node.host(), block))?,
    );
    bed.observer.iter().for_each(|observer| observer.follow(node));
    bed.cluster.write_endpoints()
}

pub fn move_one(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any();
    bed.stop(place)?;
    renumber(bed, place, ONE_MOVED)?;
    bed.start(place)
}

/// The clients know only the old addresses, so they are restarted with the new addresses too.
pub fn move_all(bed: &mut Testbed<'_>) -> io::Result<()> {
    let key = bed.cluster.root().join("cluster.key").display().to_string();
    bed.cluster.fleetline(&["cluster", "key", "--out", &key])?;
    let places = bed.all();
    places.iter().try_for_each(|place| bed.stop(*place))?;
    places.iter().try_for_each(|place| renumber(bed, *place, ALL_MOVED))?;
    let seeds: Vec<String> =
        places.iter().map(|place| bed.cluster.node(*place).addresses().client.to_string()).collect();
    let arguments = ["--seeds", &seeds.join(","), "--cluster-key", &key];
    places.iter().try_for_each(|place| bed.start_with(*place, &arguments))?;
    wait_for(bed, |bed| check_ready(bed, &places))?;
    bed.restart_clients()
}
