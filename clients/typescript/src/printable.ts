/** Quotes keys for a message. They often contain user input, which must not control a terminal. */
export function printable(keys: unknown): string {
  return `${JSON.stringify(keys)}`.replace(/\p{C}/gu, encodeURIComponent);
}
