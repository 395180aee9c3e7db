// The reader of the text files that people write: profiles, tokens, certificates and keys.

import { isUtf8 } from "node:buffer";
import { closeSync, openSync, readSync } from "node:fs";

/** The limit also stops a read from a device that has no end. */
const FILE_BYTES_MAX = 16 << 20;
const CHUNK_BYTES = 64 << 10;

/** Returns the UTF-8 text of a file, without its byte order mark. Errors name the file. */
export function readText(path: string): string {
  const content = readBytes(path);
  // UTF-16 without a byte order mark is often valid UTF-8.
  if (!isUtf8(content) || content.includes(0))
    throw new Error(
      `${path} is not UTF-8 text; save it as UTF-8 (PowerShell's > writes UTF-16), or convert DER to PEM`,
    );
  return new TextDecoder().decode(content);
}

function readBytes(path: string): Buffer {
  const file = openSync(path, "r");
  try {
    const chunks: Buffer[] = [];
    const chunk = Buffer.alloc(CHUNK_BYTES);
    for (let total = 0; total <= FILE_BYTES_MAX;) {
      const length = readSync(file, chunk);
      if (length === 0) return Buffer.concat(chunks);
      chunks.push(Buffer.copyBytesFrom(chunk, 0, length));
      total += length;
    }
    const limit = String(FILE_BYTES_MAX >> 20);
    throw new Error(`${path} is larger than ${limit} MiB; check that it is the right file`);
  } finally {
    closeSync(file);
  }
}
