const actionsBySignal = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Runs `action` on abort, and returns a function that unsubscribes it. All actions share one
 * listener, because Node warns about a leak when a signal has more than ten.
 */
export function onAbort(signal: AbortSignal, action: () => void): () => void {
  const actions = actionsBySignal.get(signal) ?? new Set();
  if (actions.size === 0) signal.addEventListener("abort", runActions);
  actionsBySignal.set(signal, actions.add(action));
  return () => {
    actions.delete(action);
    if (actions.size === 0) signal.removeEventListener("abort", runActions);
  };
}

function runActions(this: AbortSignal): void {
  for (const action of actionsBySignal.get(this) ?? []) action();
}
