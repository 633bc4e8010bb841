// The waiting rooms' part of the script in dashboard.html.

// A room without visitors for this long starts a new chart. A shorter gap only breaks its lines.
const SALE_GAP_MS = 30 * 60000, POINT_GAP_MS = 7000;
const seconds = (s) => (s < 120 ? `${s} s` : `${integer.format(s / 60)} min`);
const WAIT = { ...COUNT, format: seconds, axis: { incrs: [1, 2, ...TICKS_S], values: (plot, ticks) => (
  ticks.map((s) => (ticks[1] < 60 ? `${s} s` : `${s / 60} min`))) } };
const SUSPENSIONS = {
  unreachable: 'the gateways cannot reach the shop',
  error: 'the shop responds with an error',
  timeout: 'the shop is too slow',
  text_missing: 'the page lacks the expected text',
};
const roomViews = new Map();
let roomPoints = [];

function addRoomPoints(history) {
  const end = history.room_points[0]?.at_ms ?? history.now_ms + 1;
  roomPoints = [...roomPoints.filter(({ at_ms }) => at_ms < end), ...history.room_points].slice(-history.room_points_max);
  roomViews.forEach(drawRoom);
}

function showRooms({ rooms }) {
  for (const [name, view] of roomViews) {
    if (rooms.some((room) => room.name === name)) continue;
    view.charts?.forEach(({ plot }) => plot.destroy());
    view.section.remove();
    roomViews.delete(name);
  }
  rooms.forEach((room, at) => {
    if (!roomViews.has(room.name)) {
      const section = document.importNode($('room').content.firstElementChild, true);
      section.firstElementChild.id = `room/${room.name}`;
      setText(section.querySelector('.name'), `Room ${room.name}`);
      $('rooms').insertBefore(section, $('rooms').children[at] ?? null);
      roomViews.set(room.name, { section });
    }
    drawRoom(Object.assign(roomViews.get(room.name), { room }));
  });
  foldLocks();
}

function whyNotCalling(room) {
  if (room.state === 'closed') return 'the room is closed';
  if (room.state === 'paused') return 'an operator has paused the room';
  if (room.state === 'scheduled') return `the room opens at ${new Date(room.opens_at).toLocaleString([], { hourCycle: 'h23' })}`;
  if (room.state === 'suspended') return `${SUSPENSIONS[room.suspension]}. One successful check resumes the calls`;
  if (room.unserved) return room.unserved;
  return room.gateways === 0 && room.waiting > 0 ? 'no gateway is connected' : '';
}

function describeHealth({ health_url, health, gateways }) {
  if (!health_url) return 'The room has no health check.';
  if (gateways === undefined) return `Waiting for the leader's result for ${health_url}.`;
  if (!health) return `The check of ${health_url} has no result yet.`;
  if (!health.error) return `The check of ${health_url} succeeds in ${span(health.duration_ms)}.`;
  return `The check of ${health_url} fails at ${health.failing} of ${health.failing + health.passing} gateways: ${health.error}.`;
}

// The points of the room's latest sale. A drop in the issued numbers means that the room was created again.
function latestSale(room) {
  const points = roomPoints.filter(({ name }) => name === room.name);
  const start = points.findLastIndex((point, at) => (
    at === 0 || point.at_ms - points[at - 1].at_ms > SALE_GAP_MS || point.issued < points[at - 1].issued));
  return room.issued > 0 ? points.slice(start) : [];
}

// Adds rates to the points, averaged over 10 s, or up to a minute in a long sale. The count of entries restarts
// from 0 at a leader change.
function withRates(points) {
  const count = Math.min(30, 5 + Math.floor(points.length / 100)), totals = [];
  return points.map((point, at) => {
    const previous = points[at - 1] ?? point, from = Math.max(0, at - count);
    totals.push((totals.at(-1) ?? 0) + point.entered - (point.entered < previous.entered ? 0 : previous.entered));
    const perMin = (rise) => (at === 0 ? null : 60000 * rise / (point.at_ms - points[from].at_ms));
    return { ...point, called_per_min: perMin(point.called - points[from].called), entered_per_min: perMin(totals[at] - totals[from]) };
  });
}

function drawRoom(view) {
  const { room, section } = view, details = section.firstElementChild, points = view.points = latestSale(room);
  const show = (field, text, kind) => setText(section.querySelector(`[data-field=${field}]`), text, kind);
  const why = whyNotCalling(room), { refused } = room;
  show('state', room.state, why ? 'warn' : 'good');
  show('why', why ? `Not calling: ${why}.` : room.waiting === 0 ? 'No visitor is waiting.' : 'Calling numbers.', why && 'warn');
  show('health', describeHealth(room), 'dim');
  show('period', points.length ? `visitors from ${clock(points[0].at_ms)} to ${clock(points.at(-1).at_ms)}` : 'no recent visitors', 'dim');
  // Only the leader has the statistics of the visitors.
  for (const field of ['waiting', 'sessions', 'entered_per_min', 'rate_per_min', 'called']) {
    show(field, room[field] === undefined ? '–' : integer.format(room[field]));
  }
  show('wait', Number.isFinite(room.wait_s) ? seconds(room.wait_s) : '–');
  show('refused', refused ? integer.format(refused.network_share + refused.full + refused.pass_limit) : '–');
  fold(details, points.length > 0 || Boolean(room.suspension) || roomViews.size === 1);

  const figures = section.querySelectorAll('figure');
  figures[0].parentElement.hidden = points.length === 0;
  figures[3].hidden = !room.health_url && points.every(({ health_ms }) => health_ms === null);
  if (!details.open || points.length === 0) return;
  view.range = [points[0].at_ms, Math.max(points.at(-1).at_ms, points[0].at_ms + AXIS_MIN_MS)];
  view.charts ??= [
    [COUNT, [['Waiting', '--accent', (it) => it.waiting], ['Absent', '--dim', (it) => it.absent]]],
    [COUNT, [['Rate', '--dim', (it) => it.rate_per_min], ['Called', '--purple', (it) => it.called_per_min],
      ['Entered', '--accent', (it) => it.entered_per_min]]],
    [WAIT, [['Mean wait', '--accent', (it) => it.wait_s]]],
    [LATENCY, [['Duration', '--accent', (it) => (Number.isFinite(it.health_ms) ? 1000 * Math.max(it.health_ms, 1) : null)]]],
  ].map(([unit, lines], at) => chart(figures[at], unit, lines, () => view.range, (plot) => shadeSuspensions(plot, view.points)));
  setData(view.charts, withRates(points), points.at(-1).at_ms, POINT_GAP_MS);
}

function shadeSuspensions(plot, points) {
  const { ctx, bbox } = plot, x = ({ at_ms }) => Math.round(plot.valToPos(at_ms, 'x', true));
  ctx.save();
  ctx.fillStyle = color('--bad-back');
  points.forEach((point, at) => {
    if (point.is_suspended) ctx.fillRect(x(point), bbox.top, x(points[at + 1] ?? point) - x(point), bbox.height);
  });
  ctx.restore();
}
