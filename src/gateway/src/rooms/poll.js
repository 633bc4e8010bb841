// Polls the page's own URL. It is sent as one line, so comments must be on lines of their own.
(() => {
  let timer, abort, isBusy, isFinal, hasFailed, receivedAt = Date.now(), delayMs = +document.currentScript.dataset.retryMs;
  // Disables the <meta> refresh that follows. The script writes this tag itself, so that the refresh still
  // works if a Content Security Policy blocks the script.
  document.write('<noscript>');
  const content = page => page.querySelector('main') || page.body;
  // Changes only the nodes that differ, so that a screen reader keeps its position.
  const update = (old, fresh) => {
    const children = [...fresh.childNodes];
    if (old.nodeName != fresh.nodeName || !old.tagName) return old.isEqualNode(fresh) || old.replaceWith(fresh);
    for (const {name} of [...old.attributes]) fresh.hasAttribute(name) || old.removeAttribute(name);
    for (const {name, value} of fresh.attributes) old.getAttribute(name) == value || old.setAttribute(name, value);
    children.forEach((it, at) => old.childNodes[at] ? update(old.childNodes[at], it) : old.append(it));
    while (old.childNodes[children.length]) old.lastChild.remove();
  };
  // Uses only elapsed time, because the visitor's clock may be wrong.
  const countDown = () => document.querySelectorAll('[data-countdown-s]').forEach(it => {
    const s = Math.max(0, Math.ceil(it.dataset.countdownS - (Date.now() - receivedAt) / 1000));
    it.textContent = !s && it.dataset.ended ||
      (s < 86400 ? '' : Math.floor(s / 86400) + 'd ') + new Date(s * 1000).toISOString().slice(s < 3600 ? 14 : 11, 19);
  });
  // Without a warning, an offline visitor would keep waiting in front of an old position.
  const warning = Object.assign(document.createElement('p'), {id: 'offline'});
  warning.setAttribute('role', 'alert');
  const warnIfStale = () => {
    // A lost connection often makes a poll hang instead of fail.
    const main = content(document), isOverdue = Date.now() > receivedAt + delayMs + 10000;
    if (!main || isFinal || warning.isConnected || !hasFailed && !isOverdue) return;
    warning.textContent = main.dataset.offline || 'This page is out of date. Keep it open, and check your connection.';
    main.prepend(warning);
  };
  setInterval(() => { countDown(); warnIfStale(); }, 250);
  const poll = async () => {
    if (isBusy) return;
    isBusy = true;
    clearTimeout(timer);
    abort = new AbortController();
    timer = setTimeout(() => abort.abort(), 40000);
    try {
      const response = await fetch(location.origin + location.pathname + location.search,
        {headers: {'Ticketing-Poll': '1'}, cache: 'no-store', redirect: 'manual', signal: abort.signal});
      if (response.headers.get('Ticketing-Room') == 'called' || response.status != 429 && response.status < 500) {
        // Makes the reload a GET. If another site had posted to this URL, repeating that POST would now include
        // the shop's SameSite cookies, and so allow request forgery.
        history.replaceState(null, '', location.href);
        return location.reload();
      }
      const page = new DOMParser().parseFromString(await response.text(), 'text/html');
      // This line throws if the response is the proxy's error page, so the visitor keeps seeing the last
      // position.
      delayMs = +page.querySelector('[data-retry-ms]').dataset.retryMs;
      isFinal = !page.querySelector('[http-equiv=refresh]');
      hasFailed = false;
      warning.remove();
      document.title = page.title;
      update(content(document), content(page));
      receivedAt = Date.now();
      countDown();
      if (isFinal) return;
    } catch {
      hasFailed = true;
    }
    isBusy = false;
    clearTimeout(timer);
    timer = setTimeout(poll, abort.signal.aborted ? 0 : delayMs);
  };
  timer = setTimeout(poll, delayMs);
  // Poll when the tab becomes visible, because a phone stops the timers of a hidden tab.
  document.addEventListener('visibilitychange', () => document.hidden || poll());
  addEventListener('offline', () => hasFailed = true);
  // A poll from before the reconnection may hang.
  addEventListener('online', () => isBusy ? abort.abort() : poll());
})();
