//! Copies a local file of any size into GlobalFS: `upload CLUSTER_TOML REGION LOCAL_FILE PATH`.

use std::io::{self, Read};

use fs_client::{Client, ConnectOptions, OpenOptions};

#[tokio::main]
async fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [config, region, from, to] = &arguments[..] else {
        return Err(io::Error::other("usage: upload CLUSTER_TOML REGION LOCAL_FILE PATH"));
    };
    println!("copied {} bytes", upload(config, region, from, to).await?);
    Ok(())
}

/// Returns the number of bytes, once all are durable.
pub async fn upload(config: &str, region: &str, from: &str, to: &str) -> io::Result<u64> {
    let mut source = std::fs::File::open(from)?;
    let client = Client::from_config(config, ConnectOptions::new(region)).await?;
    let target = client
        .open(to, OpenOptions::write_only().create(0o644).truncate())
        .await?;
    let (mut piece, mut offset) = (vec![0; 4 << 20], 0);
    while let length @ 1.. = source.read(&mut piece)? {
        target.write_at(offset, &piece[..length]).await?;
        offset += length as u64;
    }
    target.close().await?;
    client.close().await?;
    Ok(offset)
}
