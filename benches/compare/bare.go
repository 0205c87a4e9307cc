// The control: the same loads on plain files, without a broker or a client.

package main

import (
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"
)

const (
	fileBytes = 128 << 20
	ringBytes = 32 << 20
	readBytes = 1 << 20
	pageBytes = 4096
	// Flags of sync_file_range.
	startWrite = 2
	awaitWrite = 4
)

func syncedWrite(file *os.File, data []byte, position int64) {
	must(file.WriteAt(data, position))
	check(syscall.Fdatasync(int(file.Fd())))
}

// Writes all data before the syncs, which then share one commit of the file system's journal.
func syncedWrites(open []*os.File, data []byte, position int64) {
	for _, file := range open {
		must(file.WriteAt(data, position))
	}
	for _, flags := range []int{startWrite, awaitWrite} {
		for _, file := range open {
			check(syscall.SyncFileRange(int(file.Fd()), position, int64(len(data)), flags))
		}
	}
	for _, file := range open {
		check(syscall.Fdatasync(int(file.Fd())))
	}
}

// Appends to new files, and syncs after each batch.
func writeFiles(directory string) (records int64) {
	data, began := randomBytes(*batch), time.Now()
	limit := int64(fileBytes / *files)
	for time.Since(began) < *length {
		open := make([]*os.File, *files)
		for n := range open {
			open[n] = must(os.CreateTemp(directory, ""))
			check(syscall.Fallocate(int(open[n].Fd()), 0, 0, limit))
		}
		var end int64
		for ; end+int64(*batch) <= limit && time.Since(began) < *length; end += int64(*batch) {
			syncedWrites(open, data, end)
		}
		for _, file := range open {
			check(file.Truncate(end))
			check(file.Close())
			records += end / int64(*size)
		}
	}
	return records
}

// Overwrites the file that writeRing has created.
func writeOverlapping(directory string) int64 {
	file := must(os.OpenFile(filepath.Join(directory, "ring"), os.O_RDWR|syscall.O_DIRECT, 0))
	defer file.Close()
	aligned := must(syscall.Mmap(-1, 0, *batch, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON))
	copy(aligned, randomBytes(*batch))
	began := time.Now()
	return inParallel(*overlap, func(n int) (records int64) {
		for ; time.Since(began) < *length; n += *overlap {
			syncedWrite(file, aligned, int64(n**batch%ringBytes))
			records += int64(*batch / *size)
		}
		return records
	})
}

// Returns a connection whose other end discards the bytes without copying them.
func discardingConnection() net.Conn {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		socket, buffer := must(must(listener.Accept()).(*net.TCPConn).File()), make([]byte, readBytes)
		for count := 1; count != 0; {
			count, _, _ = syscall.Recvfrom(int(socket.Fd()), buffer, syscall.MSG_TRUNC)
		}
	}()
	return must(net.Dial("tcp", listener.Addr().String()))
}

// Computes a checksum of the page cache, and copies it to a socket.
func serveFiles(directory string) int64 {
	entries, sink := must(os.ReadDir(directory)), must(os.OpenFile(os.DevNull, os.O_WRONLY, 0))
	return inParallel(*readers, func(n int) (records int64) {
		connection, table := discardingConnection(), crc32.MakeTable(crc32.Castagnoli)
		for ; n < len(entries); n += *readers {
			file := must(os.Open(filepath.Join(directory, entries[n].Name())))
			mapped := must(syscall.Mmap(int(file.Fd()), 0, fileBytes, syscall.PROT_READ, syscall.MAP_SHARED))
			for at, count := 0, 1; count > 0; at += count {
				count = must(syscall.Sendfile(int(sink.Fd()), int(file.Fd()), nil, readBytes))
				crc32.Checksum(mapped[at:at+count], table)
				records += int64(must(connection.Write(mapped[at:at+count])) / *size)
			}
			check(syscall.Munmap(mapped))
			check(file.Close())
		}
		return records
	})
}

func readFiles(directory string) int64 {
	buffer, began := make([]byte, readBytes), time.Now()
	var bytes int64
	for _, entry := range must(os.ReadDir(directory)) {
		if time.Since(began) > *length {
			break
		}
		file := must(os.Open(filepath.Join(directory, entry.Name())))
		// The wrappers hide the methods with which the copy would avoid the buffer.
		bytes += must(io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{file}, buffer))
		check(file.Close())
	}
	return bytes / int64(*size)
}

// Writes all due records with one sync. It overwrites whole pages of an existing file, which is the cheapest durable write.
func writeRing(directory string, result measures) (records int64) {
	file := must(os.OpenFile(filepath.Join(directory, "ring"), os.O_RDWR|os.O_CREATE, 0o600))
	data := randomBytes(ringBytes)
	if must(file.Stat()).Size() < ringBytes {
		// Page by page, or the kernel would write back larger units than are changed later.
		for position := 0; position < ringBytes; position += pageBytes {
			must(file.WriteAt(data[:pageBytes], int64(position)))
		}
		check(file.Sync())
	}
	var waits []time.Duration
	var position int
	for began := time.Now(); time.Since(began) < *length; {
		time.Sleep(time.Until(dueTime(began, len(waits))))
		due := min(int(time.Since(began).Seconds()*float64(*rate))+1-len(waits), ringBytes / *size)
		bytes := (due**size + pageBytes - 1) / pageBytes * pageBytes
		if position+bytes > ringBytes {
			position = 0
		}
		syncedWrite(file, data[:bytes], int64(position))
		position += bytes
		for range due {
			waits = append(waits, time.Since(dueTime(began, len(waits))))
		}
	}
	check(file.Close())
	result.addPercentiles("", waits)
	return int64(len(waits))
}

func runBare(result measures) int64 {
	directory := filepath.Join(*bare, *topic)
	switch {
	case *readers > 0:
		return serveFiles(directory)
	case *overlap > 0:
		return writeOverlapping(directory)
	case *consume > 0:
		return readFiles(directory)
	case *rate > 0:
		return writeRing(directory, result)
	default:
		return writeFiles(directory)
	}
}
