/** Unicode's whitespace, as in the other libraries. `String.trim` has a different set. */
export const WHITESPACE = /\p{White_Space}/u;

/** Removes from both ends the characters that match `blank`, in linear time. */
export function trim(text: string, blank: RegExp): string {
  let start = 0;
  let end = text.length;
  while (start < end && blank.test(text.charAt(start))) start++;
  while (start < end && blank.test(text.charAt(end - 1))) end--;
  return text.slice(start, end);
}
