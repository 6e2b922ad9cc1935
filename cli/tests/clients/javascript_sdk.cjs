// Uses the bucket in the first argument with the SDK's default settings, and prints what it has read as JSON.
// The second is a file to upload. test_programs.py runs this, and checks the result through a mount.

const dns = require("node:dns");
const fs = require("node:fs");
const s3 = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

// Stands in for wildcard DNS.
const hosts = new Set();
const lookup = dns.lookup;
dns.lookup = (host, ...rest) => {
  hosts.add(host);
  return lookup("127.0.0.1", ...rest);
};

async function main(Bucket, file) {
  const client = new s3.S3Client({});
  const send = (name, input) => client.send(new s3[`${name}Command`]({ Bucket, ...input }));
  const presign = (name, input) => getSignedUrl(client, new s3[`${name}Command`]({ Bucket, ...input }));

  await send("CreateBucket");
  await send("PutObject", { Key: "empty", Body: "" });
  await send("PutObject", { Key: "a/grüße + 100%", Body: "text" });
  // A stream is sent in chunks, with its checksum in a trailer.
  await send("PutObject", { Key: "a/stream", Body: fs.createReadStream(file) });
  await new Upload({ client, params: { Bucket, Key: "parts", Body: fs.createReadStream(file) } }).done();
  const url = await presign("PutObject", { Key: "presigned", Metadata: { sender: "a b" }, ACL: "private" });
  const put = await fetch(url, { method: "PUT", body: "from a page" });
  const page = await fetch(await presign("GetObject", { Key: "presigned" }));
  await send("CopyObject", { Key: "gone/1", CopySource: `${Bucket}/parts` });
  await send("CopyObject", { Key: "gone/2", CopySource: `${Bucket}/empty` });

  const listed = [];
  for await (const { Contents } of s3.paginateListObjectsV2({ client, pageSize: 2 }, { Bucket })) {
    listed.push(...Contents.map((object) => object.Key));
  }
  const intact = [];
  for (const Key of ["a/stream", "parts", "gone/1"]) {
    const { Body } = await send("GetObject", { Key });
    intact.push(fs.readFileSync(file).equals(await Body.transformToByteArray()));
  }
  await send("DeleteObject", { Key: "gone/1" });
  await send("DeleteObjects", { Delete: { Objects: [{ Key: "gone/2" }] } });
  const missing = await send("GetObject", { Key: "gone/1" }).catch((error) => error.name);
  const presigned = [put.status, page.headers.get("x-amz-meta-sender"), await page.text()];
  console.log(JSON.stringify({ hosts: [...hosts], listed, intact, missing, presigned }));
}

main(...process.argv.slice(2));
